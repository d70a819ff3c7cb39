//! Rejects settings that ask for protection, but have no effect without another setting.

use helenus_auth::config::{AuthConfig, Authenticator};
use helenus_config::{InternodeTlsMode, TlsConfig, TlsMode};

use super::Config;

impl Config {
    /// Checks that every key that asks for protection takes effect.
    ///
    /// # Errors
    ///
    /// Names the ineffective key, and the setting that it needs.
    pub fn check_protection(&self) -> Result<(), String> {
        self.cluster.secret.validate()?;
        self.auth.validate()?;
        self.tls.validate()?;
        self.encryption.validate()?;
        self.audit.validate()?;
        let Config { auth, tls, .. } = self;
        let has_login = auth.authenticator != Authenticator::None;
        require(
            "auth.authenticator = password",
            has_login,
            &[
                ("auth.superuser_password", auth.superuser_password.is_some()),
                ("auth.superuser_password_file", auth.superuser_password_file.is_some()),
                (
                    "auth.superuser_name",
                    auth.superuser_name != AuthConfig::default().superuser_name,
                ),
            ],
        )?;
        require(
            "tls.client, tls.internode or tls.http = required",
            tls.is_enabled(),
            &[
                ("tls.certificate_file", tls.certificate_file.is_some()),
                ("tls.key_file", tls.key_file.is_some()),
            ],
        )?;
        require(
            "tls.internode = required",
            tls.internode != InternodeTlsMode::Disabled,
            &[
                ("tls.ca_file", tls.ca_file.is_some()),
                (
                    "tls.node_identities",
                    tls.node_identities != TlsConfig::default().node_identities,
                ),
            ],
        )?;
        let client_cas = [("tls.client_ca_file", tls.client_ca_file.is_some())];
        require("tls.client = required", tls.client != TlsMode::Disabled, &client_cas)?;
        require(
            "tls.require_client_auth = true or auth.authenticator = password",
            tls.require_client_auth || has_login,
            &client_cas,
        )
    }
}

/// Fails if one of `keys` is set although `setting` is not in effect.
fn require(setting: &str, is_in_effect: bool, keys: &[(&str, bool)]) -> Result<(), String> {
    match keys.iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) if !is_in_effect => {
            Err(format!("{key} protects nothing by itself: set {setting}, or remove it"))
        }
        _ => Ok(()),
    }
}
