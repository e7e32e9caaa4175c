;; The memory of the stubs of WASI preview 2. A function whose result is larger than one number
;; returns the address of that result.

(memory (export "memory") 1)

;; Zeros, which are an empty list, `none` or `ok`, whatever the type.
(global $empty i32 (i32.const 0))
;; An `err` with the first case of the error type.
(global $failed i32 (i32.const 1024))
(data (i32.const 1024) "\01")
;; `err(closed)`, whether the payload is aligned to 4 or to 8 bytes.
(global $closed i32 (i32.const 2048))
(data (i32.const 2048) "\01\00\00\00\01\00\00\00\01")
;; `ok(4096)`, the number of bytes that a stream accepts.
(global $writable i32 (i32.const 2064))
(data (i32.const 2072) "\00\10")
;; A result that is computed.
(global $scratch i32 (i32.const 2080))

;; No stub keeps an argument, so all allocations are the same buffer, after the first page.
(func $allocate (export "cabi_realloc") (param i32 i32 i32) (param $size i32) (result i32)
  (local $missing i32)
  (local.set $missing
    (i32.sub (i32.add (i32.shr_u (local.get $size) (i32.const 16)) (i32.const 2)) (memory.size)))
  (if (i32.gt_s (local.get $missing) (i32.const 0))
    (then (drop (memory.grow (local.get $missing)))))
  (i32.const 65536))

(func $random_list (param $length i32) (result i32)
  (local $list i32)
  (local.set $list (call $allocate (i32.const 0) (i32.const 0) (i32.const 1) (local.get $length)))
  (call $fill_random (local.get $list) (local.get $length))
  (i32.store (global.get $scratch) (local.get $list))
  (i32.store offset=4 (global.get $scratch) (local.get $length))
  (global.get $scratch))

(func $datetime (param $seconds i64) (result i32)
  (i64.store (global.get $scratch) (local.get $seconds))
  (i32.store offset=8 (global.get $scratch) (i32.const 0))
  (global.get $scratch))
