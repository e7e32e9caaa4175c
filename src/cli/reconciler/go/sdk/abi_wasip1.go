// Exports the interfaces of wit/reconciler.wit, in the canonical ABI of the component model. Records
// have the layout of 32-bit C structs, and a large result is returned by its address.

package kinfold

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"structs"
	"time"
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
	resultOK, resultError                            = 0, 1
	outcomeMerged, outcomeDeleted, outcomeUnresolved = 0, 1, 2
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
		panic("call kinfold.Export from an init function, with either Merge or Fold")
	}
	summary, version := toList([]byte(exported.summary)), toList([]byte(exported.version))
	const isEager = 0
	return result(summary.address, summary.length, version.address, version.length, isEager)
}

func toString(address, length uint32) string {
	return string(toSlice[byte](list{address: address, length: length}))
}

func (raw sibling) convert() Sibling[[]byte] {
	counter := binary.BigEndian.AppendUint64(nil, raw.counter)
	converted := Sibling[[]byte]{
		ContentType: string(toSlice[byte](raw.contentType)),
		WrittenAt:   time.UnixMicro(int64(raw.writtenAt)).UTC(),
		Dot:         hex.EncodeToString(toSlice[byte](raw.actor)) + ":" + hex.EncodeToString(counter),
	}
	if raw.hasValue != 0 {
		value := toSlice[byte](raw.value)
		converted.Value = &value
	}
	return converted
}

//go:wasmexport kinfold:reconciler/reconcile@1.0.0#fold
func fold(table, tableLength, key, keyLength, hasSortKey, sortKey, sortKeyLength, address, count uint32) uint32 {
	defer reportPanic()
	item := Item{Table: toString(table, tableLength), PartitionKey: toString(key, keyLength)}
	if hasSortKey != 0 {
		item.SortKey = toString(sortKey, sortKeyLength)
	}
	siblings := make([]Sibling[[]byte], count)
	for index, raw := range toSlice[sibling](list{address: address, length: count}) {
		siblings[index] = raw.convert()
	}
	merged, err := exported.fold(siblings, item)
	switch {
	case errors.Is(err, ErrUnresolved):
		return result(resultOK, outcomeUnresolved, 0, 0)
	case err != nil:
		message := toList([]byte(err.Error()))
		return result(resultError, message.address, message.length, 0)
	case merged == nil:
		return result(resultOK, outcomeDeleted, 0, 0)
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
