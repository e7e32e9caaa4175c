// Package kinfold turns a Go function into a kinfold merge module.
package kinfold

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
)

// Module describes a merge of JSON values, which encoding/json converts to and from T.
type Module[T any] struct {
	// Summary is a one-line description, and Version is the module's own version.
	Summary, Version string
	// Merge merges two concurrent values, and may modify them. It must be commutative, associative
	// and idempotent. A value wins over a concurrent deletion.
	Merge func(a, b T) T
	// Samples are values for the law check. Good samples conflict with each other.
	Samples []T
	// DisableMutation stops the law check from deriving further values from the samples.
	DisableMutation bool
	// MemoryMiB is the memory that a call needs, if the default of 16 MiB is too little.
	MemoryMiB uint64
}

// exported is the module, without its value type.
var exported struct {
	summary, version string
	fold             func(values [][]byte) ([]byte, error)
	samples          func() [][]byte
	allowsMutation   bool
	memoryBytes      uint64
}

// Export makes module the one that kinfold calls. Call it from an init function.
func Export[T any](module Module[T]) {
	exported.summary, exported.version = module.Summary, module.Version
	exported.fold = module.fold
	exported.samples = module.encodeSamples
	exported.allowsMutation = !module.DisableMutation
	exported.memoryBytes = module.MemoryMiB << 20
}

// fold merges one or more encoded values.
func (module Module[T]) fold(encoded [][]byte) ([]byte, error) {
	// A merge may normalize its result. Merging a single value with a copy gives it the same form.
	if len(encoded) == 1 {
		encoded = append(encoded, encoded[0])
	}
	values := make([]T, len(encoded))
	var failures []string
	for index, value := range encoded {
		if err := decode(value, &values[index]); err != nil {
			failures = append(failures, "invalid value: "+err.Error())
		}
	}
	// The error must not depend on the order of the siblings.
	if len(failures) > 0 {
		return nil, errors.New(slices.Min(failures))
	}
	merged := values[0]
	for _, value := range values[1:] {
		merged = module.Merge(merged, value)
	}
	return encode(merged), nil
}

func (module Module[T]) encodeSamples() [][]byte {
	samples := make([][]byte, len(module.Samples))
	for index, sample := range module.Samples {
		samples[index] = encode(sample)
	}
	return samples
}

func decode(encoded []byte, value any) error {
	decoder := json.NewDecoder(bytes.NewReader(bytes.TrimPrefix(encoded, []byte("\uFEFF"))))
	// A merge would drop unknown fields, and round large numbers.
	decoder.DisallowUnknownFields()
	decoder.UseNumber()
	if err := decoder.Decode(value); err != nil {
		return err
	}
	if _, err := decoder.Token(); err != io.EOF {
		return errors.New("there is more text after the JSON value")
	}
	return nil
}

// encode returns compact JSON, with the keys of maps sorted.
func encode(value any) []byte {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(value); err != nil {
		panic(err)
	}
	return bytes.TrimSuffix(buffer.Bytes(), []byte("\n"))
}

// reportPanic, when deferred, prints a panic in the form that a node reports, and ends the call.
func reportPanic() {
	cause := recover()
	if cause == nil {
		return
	}
	callers := make([]uintptr, 32)
	frames := runtime.CallersFrames(callers[:runtime.Callers(2, callers)])
	frame, more := frames.Next()
	for more && (strings.HasPrefix(frame.Function, "runtime.") ||
		strings.HasPrefix(frame.Function, "internal/")) {
		frame, more = frames.Next()
	}
	fmt.Fprintf(os.Stderr, "panicked at %s:%d: %v\n", frame.File, frame.Line, cause)
	os.Exit(2)
}
