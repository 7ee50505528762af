//! Registers the Node of a machine that creates or joins a cluster.

use control::admission::{self, WriteBatchAuthor};
use jiff::Timestamp;
use state::{Command, State};
use tonic::Status;

use crate::server::request::invalid_argument;
use crate::sessions::{self, NodeOrigin, SessionManager};

/// Returns the command that creates the Node of a joining machine. See [`sessions::new_node_intent`].
///
/// # Errors
/// `INVALID_ARGUMENT` if the name is not a valid Node name, or admission rejects the Node.
pub async fn node_registration(
    sessions: &SessionManager,
    state: &State,
    name: &str,
    uid: &str,
    taint: Option<&str>,
    origin: NodeOrigin<'_>,
) -> Result<Command, Status> {
    let cx = sessions.context();
    let intent = sessions::new_node_intent(name, uid, taint, origin, Timestamp::now());
    let author = WriteBatchAuthor::ControlPlane(admission::KUBELET);
    let mut command = admission::admit_intent(intent, author, state, &cx, sessions.services())
        .await
        .map_err(|rejection| invalid_argument(sessions::WriteRejection::from(rejection.error).1))?;
    command.time_ms = Timestamp::now().as_millisecond();
    command.system = true;
    Ok(command)
}
