;; The functions of WASI preview 1 that do not simply fail. They return an error number, or 0.

(func (export "args_sizes_get") (export "environ_sizes_get")
  (param $count i32) (param $size i32) (result i32)
  (i32.store (local.get $count) (i32.const 0))
  (i32.store (local.get $size) (i32.const 0))
  (i32.const 0))

(func (export "args_get") (export "environ_get") (param i32 i32) (result i32)
  (i32.const 0))

(func (export "clock_res_get") (param $clock i32) (param $resolution i32) (result i32)
  (i64.store (local.get $resolution) (i64.const 1))
  (i32.const 0))

(func (export "clock_time_get")
  (param $clock i32) (param $precision i64) (param $time i32) (result i32)
  (i64.store (local.get $time) (global.get $now_ns))
  (i32.const 0))

(func (export "random_get") (param $address i32) (param $length i32) (result i32)
  (call $fill_random (local.get $address) (local.get $length))
  (i32.const 0))

(func (export "sched_yield") (result i32)
  (i32.const 0))

(func (export "proc_exit") (param i32)
  unreachable)

;; Standard input is empty.
(func (export "fd_read") (param $fd i32) (param i32 i32) (param $read i32) (result i32)
  (i32.store (local.get $read) (i32.const 0))
  (select (global.get $bad_descriptor) (i32.const 0) (local.get $fd)))

;; `$buffers` points to pairs of an address and a length.
(func (export "fd_write")
  (param $fd i32) (param $buffers i32) (param $count i32) (param $written i32) (result i32)
  (local $total i32)
  (if (i32.and (i32.ne (local.get $fd) (i32.const 1)) (i32.ne (local.get $fd) (i32.const 2)))
    (then (return (global.get $bad_descriptor))))
  (loop $next
    (if (local.get $count) (then
      (call $print (i32.load (local.get $buffers)) (i32.load offset=4 (local.get $buffers)))
      (local.set $total (i32.add (local.get $total) (i32.load offset=4 (local.get $buffers))))
      (local.set $buffers (i32.add (local.get $buffers) (i32.const 8)))
      (local.set $count (i32.sub (local.get $count) (i32.const 1)))
      (br $next))))
  (i32.store (local.get $written) (local.get $total))
  (i32.const 0))
