//! Changes the settings of a running embedded database.

use crate::error::{Error, ErrorKind, Result};
use crate::session::Session;

impl Session {
    /// Changes a setting of the embedded database until it is closed, such as a timeout, a
    /// guardrail or `audit.enabled`.
    ///
    /// `key` is one that `helenus config` marks as reloadable, and `value` has the syntax of the
    /// configuration file, without quotes. `system_views.settings` shows the values in effect.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// session.change_setting("guardrails.drop_keyspace_enabled", "false").await?;
    /// assert!(session.query("DROP KEYSPACE app", ()).await.is_err());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the key is unknown or not reloadable, the value is invalid, or the
    /// session has not opened an embedded database. Nothing has changed then.
    pub async fn change_setting(&self, key: &str, value: &str) -> Result<()> {
        let Some(node) = self.node() else {
            let message = "only a session that opened an embedded database can change its settings; \
                           for a server, use `helenus reloadconfig`";
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        if let Some(embedded) = self.as_embedded() {
            embedded.check_open()?;
        }
        let result = node.managed().change_setting(key, value).await;
        result.map_err(|message| Error::new(ErrorKind::Invalid, message))
    }
}
