//! Builds the client of each provider from the node's environment variables.

use std::sync::Arc;

use helenus_platform::BoxError;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::http::Connector;
use crate::config::Provider;

/// The requests that every provider supports.
pub(super) trait Client: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Client for T {}

pub(super) fn build(
    provider: Provider,
    bucket: &str,
    connector: Connector,
) -> Result<Arc<dyn Client>, BoxError> {
    // The crate's own retries are invisible, and reuse a signature that expires.
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    Ok(match provider {
        Provider::S3 => {
            let builder = s3_builder().with_bucket_name(bucket);
            let endpoint = (builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint))
                .or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint));
            let builder = builder.with_client_options(client_options(provider, endpoint)?);
            Arc::new(builder.with_retry(retry).with_http_connector(connector).build()?)
        }
        Provider::Google => {
            let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket);
            let builder = builder.with_disable_bulk_delete(true);
            let endpoint = builder.get_config_value(&GoogleConfigKey::BaseUrl);
            let builder = builder.with_client_options(client_options(provider, endpoint)?);
            Arc::new(builder.with_retry(retry).with_http_connector(connector).build()?)
        }
        Provider::Azure => {
            let builder = MicrosoftAzureBuilder::from_env().with_container_name(bucket);
            let endpoint = builder.get_config_value(&AzureConfigKey::Endpoint);
            let builder = builder.with_client_options(client_options(provider, endpoint)?);
            Arc::new(builder.with_retry(retry).with_http_connector(connector).build()?)
        }
    })
}

/// Returns the provider's environment variables, with their names in lower case and without prefix.
fn variables(provider: Provider) -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(move |(name, value)| {
        let name = name.to_str()?.strip_prefix(provider.variable_prefix())?;
        Some((name.to_ascii_lowercase(), value.into_string().ok()?))
    })
}

fn s3_builder() -> AmazonS3Builder {
    // Google's and Alibaba's S3 interfaces lack bulk deletes.
    let mut builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
    // Object Lock requires a checksum. The signature needs this one anyway.
    let mut has_default_checksum = true;
    for (name, value) in variables(Provider::S3) {
        let Ok(key) = format!("aws_{name}").parse() else { continue };
        if key == AmazonS3ConfigKey::Checksum {
            has_default_checksum = false;
            if value.eq_ignore_ascii_case("none") {
                continue;
            }
        }
        builder = builder.with_config(key, value);
    }
    if has_default_checksum { builder.with_checksum_algorithm(Checksum::SHA256) } else { builder }
}

fn client_options(provider: Provider, endpoint: Option<String>) -> Result<ClientOptions, BoxError> {
    let endpoint = endpoint.unwrap_or_default();
    // Errors may contain the URL of a request.
    if endpoint.contains(['@', '?']) {
        let prefix = provider.variable_prefix();
        let message = format!(
            "the endpoint in the {prefix}* environment variables has credentials or a query; \
             remove them, and set the variables for credentials"
        );
        return Err(message.into());
    }
    let options = ClientOptions::new().with_timeout_disabled();
    let mut options = options.with_allow_http(endpoint.starts_with("http://"));
    for (name, value) in variables(provider) {
        if let Ok(key) = name.parse() {
            options = options.with_config(key, value);
        }
    }
    Ok(options)
}
