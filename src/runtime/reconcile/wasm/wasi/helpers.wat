;; Functions for the stubs of both WASI versions.

;; A module has no imports, so the host can tell it something only by granting a request. During a law
;; check, it lets this table grow to a size that names a variation of the environment. Any other host
;; denies that.
(table $variation 0 funcref)

(func $is_varied (param $size i32) (result i32)
  (if (i32.eqz (table.size $variation))
    (then (drop (table.grow $variation (ref.null func) (local.get $size)))))
  (i32.eq (table.size $variation) (local.get $size)))

;; The virtual time that the call has slept.
(global $elapsed_ns (mut i64) (i64.const 0))

(func $wall_time_ns (result i64)
  (i64.add
    (global.get $elapsed_ns)
    (select (global.get $later_ns) (global.get $now_ns) (call $is_varied (global.get $later_clock)))))

(func $sleep_until (param $deadline_ns i64)
  (if (i64.gt_u (local.get $deadline_ns) (global.get $elapsed_ns))
    (then (global.set $elapsed_ns (local.get $deadline_ns)))))

;; Limits a timeout to 36 years, so that no time overflows.
(func $limit (param $ns i64) (result i64)
  (select (local.get $ns) (i64.const 0x1000000000000000)
    (i64.lt_u (local.get $ns) (i64.const 0x1000000000000000))))

(global $seed (mut i64) (i64.const 0))

;; SplitMix64.
(func $random (result i64)
  (local $bits i64)
  (if (i64.eqz (global.get $seed))
    (then (global.set $seed (i64.extend_i32_u (call $is_varied (global.get $other_random_bytes))))))
  (global.set $seed (i64.add (global.get $seed) (i64.const 0x9e3779b97f4a7c15)))
  (local.set $bits (call $mix (global.get $seed) (i64.const 30) (i64.const 0xbf58476d1ce4e5b9)))
  (local.set $bits (call $mix (local.get $bits) (i64.const 27) (i64.const 0x94d049bb133111eb)))
  (call $mix (local.get $bits) (i64.const 31) (i64.const 1)))

(func $mix (param $bits i64) (param $shift i64) (param $factor i64) (result i64)
  (i64.mul
    (i64.xor (local.get $bits) (i64.shr_u (local.get $bits) (local.get $shift)))
    (local.get $factor)))

(func $fill_random (param $address i32) (param $length i32)
  (loop $bytes
    (if (local.get $length) (then
      (local.set $length (i32.sub (local.get $length) (i32.const 1)))
      (i64.store8 (i32.add (local.get $address) (local.get $length)) (call $random))
      (br $bytes)))))

;; The host keeps 4 KiB of a call's output, and each byte is a call into the host.
(global $output_budget (mut i32) (i32.const 4096))

;; Sends each byte as a request to grow the memory by the letter K, two zeros and that byte.
(func $print (param $address i32) (param $length i32)
  (loop $bytes
    (if (select (local.get $length) (i32.const 0) (global.get $output_budget)) (then
      (drop (memory.grow (i32.or (i32.const 0x4b000000) (i32.load8_u (local.get $address)))))
      (local.set $address (i32.add (local.get $address) (i32.const 1)))
      (local.set $length (i32.sub (local.get $length) (i32.const 1)))
      (global.set $output_budget (i32.sub (global.get $output_budget) (i32.const 1)))
      (br $bytes)))))
