//! The memory allocator, which RocksDB uses too. The system's takes an eighth of a busy node's processor time, and holds more memory.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Settings that jemalloc finds by this name before `main`. The variable `MALLOC_CONF` overrides them.
///
/// - `thp:always` asks for transparent huge pages. Buffers come and go under load, and each small page of a new one costs a fault.
/// - `narenas:2` limits the memory that this wastes: each arena has huge pages that are partly used. Threads have their own caches.
#[allow(
    unsafe_code,
    reason = "it replaces a weak `const char *` of jemalloc, and points to a text that ends with a zero"
)]
#[unsafe(export_name = "malloc_conf")]
static SETTINGS: &[u8; 21] = b"thp:always,narenas:2\0";
