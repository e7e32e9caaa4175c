// A reconciler in one C file that merges bitmaps with bitwise OR.
//
// A value is a bitmap, such as the days on which a user was active or the received chunks of a
// file. The result is as long as the longest sibling. Tombstones are ignored unless all siblings
// are tombstones. OR and maximum are commutative, associative and idempotent, so the merge is too.
//
//     clang --target=wasm32 -O2 -nostdlib -Wl,--no-entry -o bitmap.wasm bitmap.c
//
// No headers, libraries or generated code are needed, because kinfold infers the types in
// wit/reconciler.wit from the export names. The structs below follow the component model's
// canonical ABI for wasm32.

typedef unsigned char u8;
typedef unsigned int u32;
typedef unsigned long long u64;

// list<u8> and string.
struct bytes { u8 *data; u32 length; };
// option<list<u8>>.
struct maybe_bytes { u8 is_some; struct bytes bytes; };
struct dot { struct bytes actor; u64 counter; };
struct sibling {
    struct maybe_bytes value;
    struct bytes content_type;
    u64 written_at;
    struct dot dot;
};
_Static_assert(sizeof(struct sibling) == 48, "must match the canonical ABI");

struct description { struct bytes summary, version; u8 eager; };

enum { OUTCOME_MERGED, OUTCOME_DELETED, OUTCOME_UNRESOLVED };
// result<outcome, string>. This module never returns an error.
struct fold_result { u8 is_error; struct { u8 tag; struct bytes value; } outcome; };
_Static_assert(sizeof(struct fold_result) == 16, "must match the canonical ABI");

// A bump allocator that starts after the static data. Every call gets a new instance, so memory is
// never freed.
extern u8 __heap_base;
static u32 heap;

static void *allocate(u32 size, u32 align) {
    if (heap == 0) heap = (u32)&__heap_base;
    u32 offset = (heap + align - 1) & -align;
    u32 end = offset + size;
    // Trap on overflow or if the host denies the memory. Only this call fails.
    if (end < offset) __builtin_trap();
    u64 capacity = (u64)__builtin_wasm_memory_size(0) << 16;
    if (end > capacity) {
        u32 pages = (end - capacity + 0xffff) >> 16;
        if (__builtin_wasm_memory_grow(0, pages) == (__SIZE_TYPE__)-1) __builtin_trap();
    }
    heap = end;
    return (void *)offset;
}

// Called by the host to allocate list and string arguments. The host never resizes an allocation.
__attribute__((export_name("cabi_realloc")))
void *cabi_realloc(void *old, u32 old_size, u32 align, u32 size) {
    (void)old;
    (void)old_size;
    return allocate(size, align);
}

#define TEXT(literal) { (u8 *)(literal), sizeof(literal) - 1 }

__attribute__((export_name("kinfold:reconciler/reconcile@1.0.0#describe")))
struct description *describe(void) {
    static struct description description = {
        TEXT("A bitmap: merged with bitwise OR"),
        TEXT("1.0.0"),
        // Eager merging is safe because bits are never cleared.
        1,
    };
    return &description;
}

// The parameters are the flattened item (table, partition key, optional sort key) and sibling list.
// Returns a pointer to the result.
__attribute__((export_name("kinfold:reconciler/reconcile@1.0.0#fold")))
struct fold_result *fold(
    u8 *table, u32 table_length,
    u8 *partition_key, u32 partition_key_length,
    u32 has_sort_key, u8 *sort_key, u32 sort_key_length,
    const struct sibling *siblings, u32 count
) {
    (void)table, (void)table_length, (void)partition_key, (void)partition_key_length;
    (void)has_sort_key, (void)sort_key, (void)sort_key_length;

    static struct fold_result result;
    result.outcome.tag = OUTCOME_DELETED;
    u32 length = 0;
    for (u32 i = 0; i < count; i++) {
        const struct maybe_bytes *value = &siblings[i].value;
        if (!value->is_some) continue;
        result.outcome.tag = OUTCOME_MERGED;
        if (value->bytes.length > length) length = value->bytes.length;
    }
    // Newly allocated memory is zeroed.
    u8 *bits = allocate(length, 1);
    for (u32 i = 0; i < count; i++) {
        const struct maybe_bytes *value = &siblings[i].value;
        if (!value->is_some) continue;
        for (u32 offset = 0; offset < value->bytes.length; offset++) bits[offset] |= value->bytes.data[offset];
    }
    result.outcome.value = (struct bytes){ bits, length };
    return &result;
}
