//! Resource limits of this process: the memory of the machine, and the limits of its control groups in
//! versions 1 and 2.

use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cgroup {
    pub memory_bytes: Option<usize>,
    /// In cores.
    pub cpu_quota: Option<f64>,
}

impl Cgroup {
    #[must_use]
    pub fn own() -> Self {
        Self::read(|path| std::fs::read_to_string(path).ok())
    }

    /// `read` returns the content of a file.
    fn read(read: impl Fn(&Path) -> Option<String>) -> Self {
        let own = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
        // "max" and -1 mean no limit, and do not parse.
        let number = |folder: &Path, file: &str, word: usize| -> Option<usize> {
            read(&folder.join(file))?.split_whitespace().nth(word)?.parse().ok()
        };
        let memory = |folder: &Path| {
            ["memory.max", "memory.high", "memory.limit_in_bytes"]
                .iter()
                .filter_map(|file| number(folder, file, 0))
                .min()
        };
        let quota = |folder: &Path| {
            let version_2 = number(folder, "cpu.max", 0).zip(number(folder, "cpu.max", 1));
            let version_1 = number(folder, "cpu.cfs_quota_us", 0).zip(number(folder, "cpu.cfs_period_us", 0));
            version_2.or(version_1).map(|(quota, period)| quota as f64 / period as f64)
        };
        Self {
            memory_bytes: folders(&own, "memory").iter().filter_map(|folder| memory(folder)).min(),
            cpu_quota: folders(&own, "cpu").iter().filter_map(|folder| quota(folder)).reduce(f64::min),
        }
    }
}

/// Memory of this machine; `None` without `/proc`.
#[must_use]
pub fn installed_bytes() -> Option<usize> {
    // The file begins with "MemTotal: N kB".
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    Some(text.split_whitespace().nth(1)?.parse::<usize>().ok()? << 10)
}

/// Folders of the groups that limit this process. A container may see only its own group, as the root.
fn folders(own: &str, controller: &str) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for line in own.lines() {
        let Some((controllers, group)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(":/"))
        else {
            continue;
        };
        // Version 2 names no controllers.
        if controllers.is_empty() || controllers.split(',').any(|name| name == controller) {
            let root = Path::new("/sys/fs/cgroup").join(controllers);
            folders.extend(Path::new(group).ancestors().map(|group| root.join(group)));
        }
    }
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cgroup(own: &str, files: &[(&str, &str)]) -> Cgroup {
        Cgroup::read(|path| match path.strip_prefix("/sys/fs/cgroup") {
            Ok(path) => {
                files.iter().find(|(name, _)| Path::new(name) == path).map(|(_, text)| format!("{text}\n"))
            }
            Err(_) => Some(own.to_owned()),
        })
    }

    #[test]
    fn lowest_limit_of_group_and_ancestors_applies() {
        let files = [
            ("a/b/memory.max", "max"),
            ("a/b/memory.high", "3000"),
            ("a/memory.max", "2000"),
            ("other/memory.max", "1"),
            ("a/b/cpu.max", "50000 100000"),
            ("a/cpu.max", "200000 100000"),
            ("cpu.max", "max 100000"),
        ];
        assert_eq!(cgroup("0::/a/b\n", &files), Cgroup { memory_bytes: Some(2000), cpu_quota: Some(0.5) });
        assert_eq!(cgroup("0::/\n", &files), Cgroup::default());
    }

    #[test]
    fn container_with_version_1_sees_its_group_as_the_root() {
        let files = [
            ("memory/memory.limit_in_bytes", "4096"),
            ("cpu,cpuacct/cpu.cfs_quota_us", "150000"),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000"),
        ];
        let found = cgroup("4:memory:/docker/1\n3:cpuset:/\n2:cpu,cpuacct:/docker/1\n", &files);
        assert_eq!(found, Cgroup { memory_bytes: Some(4096), cpu_quota: Some(1.5) });
    }
}
