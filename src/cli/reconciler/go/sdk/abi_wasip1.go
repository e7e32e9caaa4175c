// Exports the interfaces of wit/reconciler.wit, in the canonical ABI of the component model. Records
// have the layout of 32-bit C structs, and a large result is returned by its address.

package kinfold

import (
	"structs"
	"unsafe"
)

// list is a WIT list or string.
type list struct {
	_               structs.HostLayout
	address, length uint32
}

type sibling struct {
	_           structs.HostLayout
	hasValue    uint8
	value       list
	contentType list
	writtenAt   uint64
	actor       list
	counter     uint64
}

// The cases of the WIT types result and outcome.
const (
	resultOK, resultError         = 0, 1
	outcomeMerged, outcomeDeleted = 0, 1
)

// retained keeps the memory that the host reads or writes from being collected. An instance serves
// only one call, so nothing is released.
var retained []unsafe.Pointer

func toList[E any](elements []E) list {
	pointer := unsafe.Pointer(unsafe.SliceData(elements))
	retained = append(retained, pointer)
	return list{address: uint32(uintptr(pointer)), length: uint32(len(elements))}
}

func toSlice[E any](elements list) []E {
	if elements.length == 0 {
		return nil
	}
	return unsafe.Slice((*E)(unsafe.Add(nil, elements.address)), elements.length)
}

// result stores the fields of a result, and returns its address.
func result(fields ...uint32) uint32 {
	return toList(fields).address
}

//go:wasmexport cabi_realloc
func allocate(_, _, _, size uint32) uint32 {
	return toList(make([]uint64, size/8+1)).address
}

//go:wasmexport kinfold:reconciler/reconcile@1.0.0#describe
func describe() uint32 {
	defer reportPanic()
	if exported.fold == nil {
		panic("call kinfold.Export from an init function")
	}
	summary, version := toList([]byte(exported.summary)), toList([]byte(exported.version))
	const isEager = 0
	return result(summary.address, summary.length, version.address, version.length, isEager)
}

// The first seven arguments are the item's table and keys.
//
//go:wasmexport kinfold:reconciler/reconcile@1.0.0#fold
func fold(_, _, _, _, _, _, _, address, count uint32) uint32 {
	defer reportPanic()
	var values [][]byte
	for _, sibling := range toSlice[sibling](list{address: address, length: count}) {
		if sibling.hasValue != 0 {
			values = append(values, toSlice[byte](sibling.value))
		}
	}
	if len(values) == 0 {
		return result(resultOK, outcomeDeleted, 0, 0)
	}
	merged, err := exported.fold(values)
	if err != nil {
		message := toList([]byte(err.Error()))
		return result(resultError, message.address, message.length, 0)
	}
	value := toList(merged)
	return result(resultOK, outcomeMerged, value.address, value.length)
}

//go:wasmexport kinfold:reconciler/samples@1.0.0#generate
func generate(seed uint64, count uint32) uint32 {
	defer reportPanic()
	given := exported.samples()
	samples := make([]list, min(int(count), len(given)))
	for index := range samples {
		samples[index] = toList(given[(seed+uint64(index))%uint64(len(given))])
	}
	encoded := toList(samples)
	return result(encoded.address, encoded.length)
}

//go:wasmexport kinfold:reconciler/sampling@1.0.0#allows-mutation
func allowsMutation() bool {
	return exported.allowsMutation
}

//go:wasmexport kinfold:reconciler/limits@1.0.0#memory-bytes
func memoryBytes() uint64 {
	return exported.memoryBytes
}
