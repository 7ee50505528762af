//! The resident memory of a process, with and without mapped files such as the program itself.

/// The resident memory of one process, or its growth.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ResidentMemory {
    /// Bytes including mapped files (`VmRSS`).
    pub bytes: u64,
    /// Bytes without mapped files (`RssAnon`); `None` if the server does not report them, like kube-apiserver.
    pub anon_bytes: Option<u64>,
}

impl ResidentMemory {
    /// Parses a server's `/metrics`. Returns `None` if they lack the resident memory.
    pub fn from_metrics(text: &str) -> Option<Self> {
        let bytes = |name: &str| number_after(text, name).map(|value| value as u64);
        Some(Self {
            bytes: bytes("process_resident_memory_bytes")?,
            anon_bytes: bytes("process_resident_memory_anon_bytes"),
        })
    }

    /// Parses `/proc/PID/status`. Returns `None` if it lacks the resident memory.
    pub fn from_status(text: &str) -> Option<Self> {
        let bytes = |name: &str| number_after(text, name).map(|kib| kib as u64 * 1024);
        Some(Self { bytes: bytes("VmRSS:")?, anon_bytes: bytes("RssAnon:") })
    }

    /// Returns the growth since `before`. A decrease counts as zero.
    pub fn growth_since(self, before: Self) -> Self {
        let anon_bytes = self.anon_bytes.zip(before.anon_bytes).map(|(after, before)| after.saturating_sub(before));
        Self { bytes: self.bytes.saturating_sub(before.bytes), anon_bytes }
    }

    /// Returns the larger value of each figure.
    pub fn larger(self, other: Self) -> Self {
        Self { bytes: self.bytes.max(other.bytes), anon_bytes: self.anon_bytes.max(other.anon_bytes) }
    }
}

impl std::fmt::Display for ResidentMemory {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:.0} MiB", mebibytes(self.bytes))?;
        match self.anon_bytes {
            Some(bytes) => write!(formatter, " ({:.0} without mapped files)", mebibytes(bytes)),
            None => Ok(()),
        }
    }
}

/// Converts bytes to fractional MiB.
pub fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1_u32 << 20)
}

/// Returns the number that follows `name` on the line that begins with that word.
pub fn number_after(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|first| *first == name).and(words.next())?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_parsed_from_metrics() {
        let metrics = "# TYPE process_resident_memory_bytes gauge\nprocess_resident_memory_bytes 2.5e+08\nx 1\n";
        let expected = ResidentMemory { bytes: 250_000_000, anon_bytes: None };
        assert_eq!(ResidentMemory::from_metrics(metrics), Some(expected));
        assert_eq!(ResidentMemory::from_metrics("x 1\n"), None);
    }

    #[test]
    fn memory_is_printed_with_and_without_mapped_files() {
        let memory = ResidentMemory::from_status("VmRSS:\t 3072 kB\nRssAnon:\t 1024 kB\n").expect("a status");
        assert_eq!(memory.to_string(), "3 MiB (1 without mapped files)");
    }
}
