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

;; Clock 0 is the wall clock. The others start at `$now_ns` in every variation.
(func $time_ns (param $clock i32) (result i64)
  (if (result i64) (local.get $clock)
    (then (i64.add (global.get $now_ns) (global.get $elapsed_ns)))
    (else (call $wall_time_ns))))

(func (export "clock_time_get")
  (param $clock i32) (param $precision i64) (param $time i32) (result i32)
  (i64.store (local.get $time) (call $time_ns (local.get $clock)))
  (i32.const 0))

;; Returns the time until a subscription is ready. It has its kind at offset 8, where 0 is a timer, the
;; clock or descriptor at 16, the timeout at 24, and at 40 whether that is absolute.
(func $delay_ns (param $subscription i32) (result i64)
  (local $timeout i64) (local $now i64)
  (if (i32.load8_u offset=8 (local.get $subscription)) (then (return (i64.const 0))))
  (local.set $timeout (i64.load offset=24 (local.get $subscription)))
  (if (i32.and (i32.load8_u offset=40 (local.get $subscription)) (i32.const 1))
    (then (local.set $now (call $time_ns (i32.load offset=16 (local.get $subscription))))))
  (select (call $limit (i64.sub (local.get $timeout) (local.get $now))) (i64.const 0)
    (i64.gt_u (local.get $timeout) (local.get $now))))

;; Sleeps until the first subscription is ready, and writes an event for each that is ready by then.
(func (export "poll_oneoff")
  (param $first i32) (param $event i32) (param $count i32) (param $written i32) (result i32)
  (local $next i32) (local $end i32) (local $delay i64) (local $shortest i64) (local $kind i32)
  (if (i32.eqz (local.get $count)) (then (return (global.get $invalid_argument))))
  (local.set $end (i32.add (local.get $first) (i32.mul (local.get $count) (i32.const 48))))
  (local.set $shortest (i64.const -1))
  (local.set $next (local.get $first))
  (loop $search
    (local.set $delay (call $delay_ns (local.get $next)))
    (if (i64.lt_u (local.get $delay) (local.get $shortest))
      (then (local.set $shortest (local.get $delay))))
    (local.set $next (i32.add (local.get $next) (i32.const 48)))
    (br_if $search (i32.lt_u (local.get $next) (local.get $end))))

  (local.set $count (i32.const 0))
  (local.set $next (local.get $first))
  (loop $report
    (if (i64.eq (call $delay_ns (local.get $next)) (local.get $shortest)) (then
      ;; An event has the subscription's user data, an error, the kind, and zeros.
      (local.set $kind (i32.load8_u offset=8 (local.get $next)))
      (memory.fill (local.get $event) (i32.const 0) (i32.const 32))
      (i64.store (local.get $event) (i64.load (local.get $next)))
      (if (select (i32.gt_u (i32.load offset=16 (local.get $next)) (i32.const 2)) (i32.const 0) (local.get $kind))
        (then (i32.store16 offset=8 (local.get $event) (global.get $bad_descriptor))))
      (i32.store8 offset=10 (local.get $event) (local.get $kind))
      (local.set $event (i32.add (local.get $event) (i32.const 32)))
      (local.set $count (i32.add (local.get $count) (i32.const 1)))))
    (local.set $next (i32.add (local.get $next) (i32.const 48)))
    (br_if $report (i32.lt_u (local.get $next) (local.get $end))))
  (call $sleep_until (i64.add (global.get $elapsed_ns) (local.get $shortest)))
  (i32.store (local.get $written) (local.get $count))
  (i32.const 0))

;; The standard streams are character devices (2), with the right to read (2) or to write (64).
(func (export "fd_fdstat_get") (param $fd i32) (param $status i32) (result i32)
  (if (i32.gt_u (local.get $fd) (i32.const 2)) (then (return (global.get $bad_descriptor))))
  (i64.store (local.get $status) (i64.const 2))
  (i64.store offset=8 (local.get $status) (select (i64.const 64) (i64.const 2) (local.get $fd)))
  (i64.store offset=16 (local.get $status) (i64.const 0))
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
