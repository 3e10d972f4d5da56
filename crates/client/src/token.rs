//! Token source: the token of a client, or the function of the application that returns one.

use crate::error::ConnectionError;
use std::fmt::{self, Debug, Display};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

/// A call of the application's function. Its error is [`ConnectionError::TokenUnavailable`].
pub(crate) type TokenFuture = Pin<Box<dyn Future<Output = Result<String, ConnectionError>> + Send>>;

/// Where a client gets its token; see [`Config::token`](crate::Config::token). `Debug` does not show the
/// token.
#[derive(Clone)]
pub struct TokenSource {
    pub(crate) source: Source,
}

#[derive(Clone)]
pub(crate) enum Source {
    Fixed(String),
    Function(Arc<dyn Fn() -> TokenFuture + Send + Sync>),
}

impl TokenSource {
    /// One token for the life of the client. When a node refuses it, or it expires, the client closes.
    #[must_use]
    pub fn fixed(token: impl Into<String>) -> Self {
        Self { source: Source::Fixed(token.into()) }
    }

    /// A function that returns a new token. The client calls it before the first connection, before the token
    /// expires, and after a node has refused the token.
    ///
    /// There is one call at a time; its future is dropped after
    /// [`Config::token_timeout`](crate::Config::token_timeout). A failure appears in
    /// [`Status::last_error`](crate::Status::last_error) and is retried with back-off. The future runs in the
    /// task of the client, so it must not block.
    #[must_use]
    pub fn from_fn<F, E>(function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Display,
    {
        Self {
            source: Source::Function(Arc::new(move || {
                let call = function();
                Box::pin(async move {
                    call.await
                        .map_err(|error| ConnectionError::TokenUnavailable { detail: error.to_string() })
                })
            })),
        }
    }
}

impl TokenSource {
    /// Calls the function. `None` for a fixed token.
    pub(crate) fn call(&self) -> Option<TokenFuture> {
        if let Source::Function(function) = &self.source { Some(function()) } else { None }
    }
}

impl Debug for TokenSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self.source {
            Source::Fixed(_) => "TokenSource::fixed(..)",
            Source::Function(_) => "TokenSource::from_fn(..)",
        })
    }
}
