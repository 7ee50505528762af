//! The login for the bucket of automatic snapshots, which a master keeps beside its keys. Its commands can then read
//! the bucket when the API, and with it the Secret, is not available.

use std::path::Path;

use rpc::pki::PkiDir;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::settings::secrets::Values;

#[derive(Serialize, Deserialize)]
struct Login {
    bucket: String,
    values: Values,
}

fn bucket_of(url: &str) -> Option<&str> {
    url.strip_prefix("s3://")?.split('/').next()
}

/// Keeps the values of the Secret for the destination `url`, or forgets them if there are none. Blocks.
pub(crate) fn save(data_dir: &Path, url: Option<&str>, values: Option<Values>) -> Result<(), Error> {
    let login = url.and_then(bucket_of).zip(values).map(|(bucket, values)| Login { bucket: bucket.to_owned(), values });
    let json = login.map(|login| serde_json::to_vec(&login)).transpose();
    let json = json.map_err(|cause| Error::Invalid(cause.to_string()))?;
    Ok(PkiDir::new(data_dir).write_bucket_login(json.as_deref())?)
}

/// Returns the login that the master in `data_dir` has for the bucket of `url`. A login in the environment goes first,
/// and a machine without a readable one needs that. Blocks.
pub(super) fn find(data_dir: &Path, url: &str) -> Option<Values> {
    if std::env::var_os("AWS_ACCESS_KEY_ID").is_some_and(|id| !id.is_empty()) {
        return None;
    }
    let login: Login = serde_json::from_slice(&PkiDir::new(data_dir).bucket_login().ok()?).ok()?;
    (bucket_of(url)? == login.bucket).then_some(login.values)
}
