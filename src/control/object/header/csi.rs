//! Header views of the CSI kinds.

use objects::kinds::{csi_fields, volume_fields};

use super::{is_true, text};

header_view! {
    /// The header of a CSIDriver.
    CsiDriverHeader
}

impl CsiDriverHeader<'_> {
    /// Returns the driver's `spec.attachRequired`.
    pub fn requires_attach(self) -> bool {
        !is_true(self.0, csi_fields::SKIPS_ATTACH)
    }

    /// Returns the driver's `spec.storageCapacity`.
    pub fn reports_capacity(self) -> bool {
        is_true(self.0, csi_fields::REPORTS_CAPACITY)
    }
}

header_view! {
    /// The header of a CSINode.
    CsiNodeHeader
}

impl CsiNodeHeader<'_> {
    /// Returns the maximum number of a driver's volumes on the node, or `None` if there is no limit.
    pub fn volume_limit(self, driver: &str) -> Option<usize> {
        text(self.0, &format!("{}{driver}", csi_fields::LIMIT_PREFIX)).parse().ok()
    }
}

header_view! {
    /// The header of a CSIStorageCapacity.
    StorageCapacityHeader
}

impl StorageCapacityHeader<'_> {
    /// Returns whether there is room for a volume of this StorageClass with this many bytes.
    pub fn fits(self, class: &str, bytes: i64) -> bool {
        text(self.0, volume_fields::CLASS) == class
            && text(self.0, csi_fields::MAX_VOLUME_BYTES).parse::<i64>().is_ok_and(|most| bytes <= most)
    }
}

header_view! {
    /// The header of a VolumeAttachment.
    AttachmentHeader
}

impl<'a> AttachmentHeader<'a> {
    /// Returns the name of the attachment's PersistentVolume.
    pub fn volume_name(self) -> &'a str {
        text(self.0, volume_fields::VOLUME)
    }

    /// Returns the attachment's `spec.attacher`.
    pub fn driver(self) -> &'a str {
        text(self.0, volume_fields::DRIVER)
    }

    /// Returns the attachment's `spec.nodeName`.
    pub fn node(self) -> &'a str {
        text(self.0, csi_fields::NODE)
    }

    /// Returns whether the volume is attached, and is not being detached.
    pub fn is_usable(self) -> bool {
        is_true(self.0, csi_fields::ATTACHED) && self.0.header.deletion_ms == 0
    }
}
