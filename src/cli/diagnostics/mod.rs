//! The commands for finding out what is wrong: `hactl doctor` and `hactl support-bundle`.

mod archive;
mod bundle;
mod doctor;

pub use bundle::SupportBundleArgs;
pub use doctor::DoctorArgs;
