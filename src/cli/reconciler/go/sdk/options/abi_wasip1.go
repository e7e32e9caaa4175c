// Exports the interface `options` of wit/reconciler.wit, in the canonical ABI of the component model.

package options

import "unsafe"

// The result of check, and its message. The host reads them after the call.
var (
	result  [3]uint32
	message []byte
)

//go:wasmexport kinfold:reconciler/options@1.0.0#check
func check(options *byte, length uint32) *[3]uint32 {
	if err := configure(unsafe.Slice(options, length)); err != nil {
		message = []byte(err.Error())
		address := uintptr(unsafe.Pointer(unsafe.SliceData(message)))
		result = [3]uint32{1, uint32(address), uint32(len(message))}
	}
	return &result
}

//go:wasmexport kinfold:reconciler/options@1.0.0#set
func set(options *byte, length uint32) {
	if err := configure(unsafe.Slice(options, length)); err != nil {
		panic("invalid reconciler_options: " + err.Error())
	}
}
