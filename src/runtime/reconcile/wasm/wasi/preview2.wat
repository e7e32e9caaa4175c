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

(func $datetime (param $ns i64) (result i32)
  (i64.store (global.get $scratch) (i64.div_u (local.get $ns) (i64.const 1000000000)))
  (i64.store32 offset=8 (global.get $scratch) (i64.rem_u (local.get $ns) (i64.const 1000000000)))
  (global.get $scratch))

;; A pollable is represented by the millisecond in which it is ready. For a stream, that is 0.
(func $to_pollable (param $deadline_ns i64) (result i32)
  (local $ms i64)
  (local.set $ms
    (i64.div_u (i64.add (call $limit (local.get $deadline_ns)) (i64.const 999999)) (i64.const 1000000)))
  (select (i32.wrap_i64 (local.get $ms)) (i32.const -1) (i64.le_u (local.get $ms) (i64.const 0xffffffff))))

(func $deadline_ns (param $pollable i32) (result i64)
  (i64.mul (i64.extend_i32_u (local.get $pollable)) (i64.const 1000000)))

(func $is_ready (param $pollable i32) (result i32)
  (i64.le_u (call $deadline_ns (local.get $pollable)) (global.get $elapsed_ns)))

(func $element (param $list i32) (param $index i32) (result i32)
  (i32.add (local.get $list) (i32.shl (local.get $index) (i32.const 2))))

;; Sleeps until the first pollable is ready, and overwrites the list with the indexes of the ready ones.
(func $poll (param $list i32) (param $length i32) (result i32)
  (local $index i32) (local $pollable i32) (local $first i32) (local $count i32)
  (if (i32.eqz (local.get $length)) (then unreachable))
  (local.set $first (i32.const -1))
  (loop $search
    (local.set $pollable (i32.load (call $element (local.get $list) (local.get $index))))
    (if (i32.lt_u (local.get $pollable) (local.get $first))
      (then (local.set $first (local.get $pollable))))
    (local.set $index (i32.add (local.get $index) (i32.const 1)))
    (br_if $search (i32.lt_u (local.get $index) (local.get $length))))
  (call $sleep_until (call $deadline_ns (local.get $first)))

  (local.set $index (i32.const 0))
  (loop $report
    (if (call $is_ready (i32.load (call $element (local.get $list) (local.get $index)))) (then
      (i32.store (call $element (local.get $list) (local.get $count)) (local.get $index))
      (local.set $count (i32.add (local.get $count) (i32.const 1)))))
    (local.set $index (i32.add (local.get $index) (i32.const 1)))
    (br_if $report (i32.lt_u (local.get $index) (local.get $length))))
  (i32.store (global.get $scratch) (local.get $list))
  (i32.store offset=4 (global.get $scratch) (local.get $count))
  (global.get $scratch))
