//! Requests and responses of the admin server, which the node and the command line share.
//!
//! Each request implements [`Endpoint`], which names its method, its path and its response. The fields of a
//! `GET` or `DELETE` request are the parameters of its URL, and those of a `POST` request are its JSON body.
//! A field that is `None` is written as `null`, unless its documentation says that it is absent.
//!
//! A node is named by its id of 16 hexadecimal digits. The field `silent_nodes` lists the members that did
//! not answer a query in time, so whatever they hold is missing from the response.

mod classes;
mod clients;
mod commands;
mod console;
mod delivery;
mod health;
mod load;
mod messages;

pub use classes::*;
pub use clients::*;
pub use commands::*;
pub use console::*;
pub use delivery::*;
pub use health::*;
pub use load::*;
pub use messages::*;

use crate::control::{
    ClassChange, ClusterStatus, DrainProgress, MayStop, RecoverOptions, RecoveryReport, RestoreReport,
};
use multibeam_broker::http::Receipt;
use multibeam_cluster::metadata::Backup;
use multibeam_model::class::{Assessment, Class};
use multibeam_store::backup::Cursor;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A request to the admin server.
pub trait Endpoint: Serialize {
    const METHOD: Method;

    /// The body of a successful response.
    type Response;

    fn path(&self) -> &'static str;
}

/// The HTTP method of an [`Endpoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
    Delete,
}

/// Stands for a response that is not JSON. It is a frame of [`multibeam_store::backup`], or empty.
#[derive(Clone, Copy, Debug)]
pub enum Binary {}

/// The body of a failed response. Errors that have a code of the protocol add the other fields of
/// [`multibeam_broker::http::ErrorBody`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorResponse {
    /// What has happened and what to do, for people.
    pub error: String,
}

macro_rules! endpoints {
    ($($method:ident $path:literal: $request:ty => $response:ty;)*) => {$(
        impl Endpoint for $request {
            const METHOD: Method = Method::$method;
            type Response = $response;

            fn path(&self) -> &'static str {
                $path
            }
        }
    )*};
}

endpoints! {
    Get "/healthz": HealthRequest => HealthReport;
    Get "/readyz": ReadinessRequest => Readiness;
    Get "/alerts": AlertsRequest => AlertList;
    Get "/cluster": StatusRequest => ClusterStatus;
    Get "/cluster/drain-progress": DrainProgressRequest => DrainProgress;
    Get "/cluster/may-stop": MayStopRequest => MayStop;
    Get "/classes": ClassesRequest => Vec<Class>;
    Get "/classes/sets": PartitionSetsRequest => Vec<PartitionSetInfo>;
    Get "/classes/topic": TopicLocationRequest => TopicLocation;
    Get "/classes/change": ClassChangeRequest => ClassChange;
    Get "/why": WhyRequest => DeliveryReport;
    Get "/why/message": TraceRequest => MessageTrace;
    Get "/why/slowest": SlowestRequest => SlowestMessages;
    Get "/connections": ConnectionsRequest => ConnectionList;
    Get "/subscriptions": SubscriptionsRequest => SubscriptionList;
    Get "/v1/presence": PresenceRequest => Presence;
    Get "/top": TopRequest => TopUsers;
    Get "/topics": TopicsRequest => TopicList;
    Get "/timeseries": TimeseriesRequest => Timeseries;
    Get "/flame": FlameRequest => FlameGraph;
    Get "/console": ConsoleRequest => ConsoleFeed;
    Get "/groups": GroupsRequest => Groups;
    Get "/sessions": SessionsRequest => Sessions;
    Get "/log-level": LogLevelsRequest => LogLevels;
    Delete "/groups": DeleteGroupRequest => DeletedGroup;
    Delete "/sessions": DeleteSessionRequest => DeletedSession;
    Post "/classes": ApplyClassesRequest => AppliedClasses;
    Post "/classes/plan": AssessClassesRequest => Assessment;
    Post "/classes/cancel": CancelClassChangeRequest => ClassChange;
    Post "/cluster/bootstrap": BootstrapRequest => BootstrappedCluster;
    Post "/cluster/remove": RemoveRequest => RemovedNode;
    Post "/cluster/drain": DrainRequest => DrainingNode;
    Post "/cluster/abandon": AbandonRequest => AbandonedPartitions;
    Post "/cluster/recover": RecoverOptions => RecoveryReport;
    Post "/cluster/backup": MetadataBackupRequest => Backup;
    Post "/cluster/restore": Backup => RestoreReport;
    Post "/backup/prepare": PrepareBackupRequest => Binary;
    Post "/backup": ManifestRequest => Binary;
    Post "/backup/page": Cursor => Binary;
    Post "/publish": NoticeRequest => Receipt;
    Post "/v1/purge": PurgeRequest => Receipt;
    Post "/reload": ReloadRequest => Reloaded;
    Post "/log-level": LogLevels => LogLevels;
}

/// Converts a body to JSON in which the keys of each object are in alphabetical order. The output then does
/// not depend on the order in which a type declares its fields.
///
/// # Panics
/// If `body` has a map whose keys are not strings. No type of this module has one.
#[must_use]
pub fn sorted_json(body: &impl Serialize) -> Value {
    serde_json::to_value(body).expect("all bodies consist of numbers, strings, lists and objects")
}
