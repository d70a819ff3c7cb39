//! Login: AUTHENTICATE, AUTH_RESPONSE and AUTH_SUCCESS (§4.1.2, §4.2.3, §4.2.8).
//!
//! A connection processes no other frame while its credentials are being verified.

use std::task::{Context, Poll};

use cql_lite::wire::{ErrorBody, Response};
use helenus_platform::net::TlsSession;
use helenus_platform::runtime::BoxFuture;
use helenus_request::identity::Identity;

use super::{Connection, ConnectionStage};

/// Drivers select their SASL mechanism by this name.
const AUTHENTICATOR_CLASS: &str = "org.apache.cassandra.auth.PasswordAuthenticator";
/// Maximum size of a frame body or segment payload before login, after decompression.
pub(super) const LOGIN_FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum frames before login, which also bounds the unsent responses.
pub(super) const LOGIN_FRAMES_MAX: u8 = 16;
pub(super) const LOGIN_ATTEMPTS_MAX: u8 = 3;

/// A connection's progress towards logging in.
#[derive(Default)]
pub(super) struct Login {
    frames: u8,
    failures: u8,
    tls: Option<TlsSession>,
    /// The stream id and verification of an AUTH_RESPONSE.
    pending: Option<(i16, BoxFuture<'static, Result<Identity, ErrorBody>>)>,
}

impl Login {
    pub(super) fn is_pending(&self) -> bool {
        self.pending.is_some()
    }
}

impl Connection {
    /// Records the socket's TLS session. Call before the turn that processes STARTUP.
    pub(crate) fn set_tls(&mut self, session: Option<&TlsSession>) {
        if let (None, Some(session)) = (&self.login.tls, session) {
            let mut state = self.registration.state();
            state.tls_protocol = Some(session.protocol);
            state.tls_cipher_suite = Some(session.cipher_suite);
            self.login.tls = Some(session.clone());
        }
    }

    /// Returns whether the client has yet to log in, and is subject to the login limits.
    pub(super) fn needs_login(&self) -> bool {
        self.stage != ConnectionStage::Ready && self.services.authenticator.is_some()
    }

    /// Closes a connection that has sent too many frames without logging in.
    pub(super) fn count_login_frame(&mut self) -> Result<(), ErrorBody> {
        self.login.frames += 1;
        if self.login.frames > LOGIN_FRAMES_MAX {
            self.close();
            return Err(ErrorBody::protocol("Too many messages before authentication"));
        }
        Ok(())
    }

    /// Advances the stage after STARTUP and returns the response to it.
    pub(super) fn start_login(&mut self) -> Response {
        let identity = match (&self.services.authenticator, &self.login.tls) {
            (None, _) => Some(Identity::Anonymous),
            (Some(authenticator), Some(tls)) => {
                authenticator.login_with_certificate(self.client.address, &tls.peer_identities)
            }
            (Some(_), None) => None,
        };
        let Some(identity) = identity else {
            self.stage = ConnectionStage::Authenticating;
            return Response::Authenticate(AUTHENTICATOR_CLASS.to_owned());
        };
        self.finish_login(identity);
        Response::Ready
    }

    pub(super) fn handle_auth_response(&mut self, stream: i16, token: &[u8]) {
        let login = |authenticator: std::sync::Arc<dyn crate::Authenticator>| {
            (stream, authenticator.login_with_token(self.client.address, token.to_vec()))
        };
        self.login.pending = self.services.authenticator.clone().map(login);
    }

    /// Responds to AUTH_RESPONSE once its credentials have been verified.
    pub(crate) fn poll_login(&mut self, context: &mut Context<'_>) {
        let Some((stream, verification)) = &mut self.login.pending else { return };
        let Poll::Ready(result) = verification.as_mut().poll(context) else { return };
        let stream = *stream;
        self.login.pending = None;
        // A draining connection must not become ready.
        if self.stage != ConnectionStage::Authenticating {
            return;
        }
        match result {
            Ok(identity) => {
                self.finish_login(identity);
                self.respond(stream, &Response::AuthSuccess(None));
            }
            Err(error) => {
                self.respond(stream, &Response::Error(error));
                self.login.failures += 1;
                if self.login.failures >= LOGIN_ATTEMPTS_MAX {
                    self.close();
                }
            }
        }
    }

    fn finish_login(&mut self, identity: Identity) {
        let mut state = self.registration.state();
        state.is_ready = true;
        state.identity = identity.clone();
        drop(state);
        self.client.identity = identity;
        self.refresh_service_level();
        self.stage = ConnectionStage::Ready;
    }

    /// Returns the error for every request, if the server refuses clients.
    pub(super) fn refusal(&self) -> Option<ErrorBody> {
        self.services.refusal.as_ref().and_then(|refusal| refusal())
    }

    /// Returns whether the client's role still exists and may log in.
    pub(super) fn may_receive_events(&self) -> bool {
        let authenticator = self.services.authenticator.as_ref();
        self.refusal().is_none()
            && authenticator
                .is_none_or(|authenticator| authenticator.can_login(&self.client.identity))
    }
}
