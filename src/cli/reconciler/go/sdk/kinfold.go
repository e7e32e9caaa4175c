// Package kinfold turns a Go function into a kinfold merge module.
package kinfold

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"time"
)

// Module describes a merge of JSON values, which encoding/json converts to and from T.
type Module[T any] struct {
	// Summary is a one-line description, and Version is the module's own version.
	Summary, Version string
	// Merge merges two concurrent values, and may modify them. It must be commutative, associative
	// and idempotent. A value wins over a concurrent deletion.
	Merge func(a, b T) T
	// Fold replaces Merge in a module that needs keys, timestamps or deletions. It receives one or more
	// siblings, oldest first, and returns the merged value, or nil to delete the item. With
	// ErrUnresolved, clients get the siblings. Any other error rejects the values.
	Fold func(siblings []Sibling[T], item Item) (*T, error)
	// Samples are values for the law check. Good samples conflict with each other.
	Samples []T
	// DisableMutation stops the law check from deriving further values from the samples.
	DisableMutation bool
	// MemoryMiB is the memory that a call needs, if the default of 16 MiB is too little.
	MemoryMiB uint64
}

// Item names the item whose siblings are merged.
type Item struct {
	Table, PartitionKey string
	// SortKey is empty in a table without sort keys.
	SortKey string
}

// Sibling is one of the concurrent versions of an item. A result of a merge has the timestamp and dot
// of its newest input.
type Sibling[T any] struct {
	// Value is nil for a deletion.
	Value       *T
	ContentType string
	// WrittenAt is subject to clock skew.
	WrittenAt time.Time
	// Dot identifies the write, and breaks ties between timestamps.
	Dot string
}

// ErrUnresolved is the error with which Fold leaves a conflict to the client.
var ErrUnresolved = errors.New("unresolved")

// exported is the module, without its value type.
var exported struct {
	summary, version string
	fold             func(encoded []Sibling[[]byte], item Item) ([]byte, error)
	samples          func() [][]byte
	allowsMutation   bool
	memoryBytes      uint64
}

// Export makes module the one that kinfold calls. Call it from an init function.
func Export[T any](module Module[T]) {
	if (module.Merge == nil) == (module.Fold == nil) {
		return
	}
	exported.summary, exported.version = module.Summary, module.Version
	exported.fold = module.fold
	exported.samples = module.encodeSamples
	exported.allowsMutation = !module.DisableMutation
	exported.memoryBytes = module.MemoryMiB << 20
}

// fold merges one or more encoded siblings. The result is nil for a deletion.
func (module Module[T]) fold(encoded []Sibling[[]byte], item Item) ([]byte, error) {
	siblings := make([]Sibling[T], len(encoded))
	var failures []string
	for index, sibling := range encoded {
		siblings[index] = Sibling[T]{nil, sibling.ContentType, sibling.WrittenAt, sibling.Dot}
		if sibling.Value != nil {
			siblings[index].Value = new(T)
			if err := decode(*sibling.Value, siblings[index].Value); err != nil {
				failures = append(failures, "invalid value: "+err.Error())
			}
		}
	}
	// The error must not depend on the order of the siblings.
	if len(failures) > 0 {
		return nil, errors.New(slices.Min(failures))
	}
	fold := module.mergePairs
	if module.Fold != nil {
		fold = module.Fold
		slices.SortStableFunc(siblings, func(a, b Sibling[T]) int {
			return cmp.Or(a.WrittenAt.Compare(b.WrittenAt), strings.Compare(a.Dot, b.Dot))
		})
	}
	merged, err := fold(siblings, item)
	if merged == nil || err != nil {
		return nil, err
	}
	return encode(merged), nil
}

// mergePairs implements Fold with Merge.
func (module Module[T]) mergePairs(siblings []Sibling[T], _ Item) (*T, error) {
	siblings = slices.DeleteFunc(siblings, func(sibling Sibling[T]) bool { return sibling.Value == nil })
	if len(siblings) == 0 {
		return nil, nil
	}
	// A merge may normalize its result. Merging a single value with a copy gives it the same form.
	if len(siblings) == 1 {
		siblings = append(siblings, Sibling[T]{Value: new(T)})
		if err := decode(encode(siblings[0].Value), siblings[1].Value); err != nil {
			return nil, err
		}
	}
	merged := *siblings[0].Value
	for _, sibling := range siblings[1:] {
		merged = module.Merge(merged, *sibling.Value)
	}
	return &merged, nil
}

func (module Module[T]) encodeSamples() [][]byte {
	samples := make([][]byte, len(module.Samples))
	for index, sample := range module.Samples {
		samples[index] = encode(sample)
	}
	return samples
}

func decode(encoded []byte, value any) error {
	encoded = bytes.TrimPrefix(encoded, []byte("\uFEFF"))
	if err := unmarshal(encoded, value); err != nil {
		return err
	}
	return checkNothingIsLost(encoded, value)
}

func unmarshal(encoded []byte, value any) error {
	decoder := json.NewDecoder(bytes.NewReader(encoded))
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

// checkNothingIsLost fails if the decoded value lacks or renames a part of its input. encoding/json
// ignores the case of names, the excess elements of an array and a null number. Inside an
// UnmarshalJSON method, it also allows unknown fields and rounds large integers.
func checkNothingIsLost(input []byte, decoded any) error {
	output := encode(decoded)
	if bytes.Equal(input, output) || outline(input).equals(outline(output)) {
		return nil
	}
	check := lossCheck{valueType: reflect.TypeOf(decoded).Elem(), output: output, declared: map[string]bool{}}
	var after any
	if unmarshal(input, &check.input) != nil || unmarshal(output, &after) != nil {
		return nil
	}
	return check.compare(check.input, after)
}

const (
	// maxProbes bounds the vanished fields to test in one value, because each test decodes all of it.
	maxProbes = 32
	// maxExactDigits is the length up to which a float64 holds every integer.
	maxExactDigits = 15
)

// A lossCheck compares the generic form of an input with that of its encoded value.
type lossCheck struct {
	valueType reflect.Type
	input     any
	output    []byte
	// declared has the names of vanished fields that the type has turned out to know.
	declared map[string]bool
}

// compare allows a type to change its form, such as from an object to a string.
func (check lossCheck) compare(before, after any) error {
	switch before := before.(type) {
	case []any:
		after, isList := after.([]any)
		if !isList {
			return nil
		}
		// A set may sort its elements, and drop duplicates.
		if err := check.compareLists(before, after); err != nil && !containsAll(after, before) {
			return err
		}
	case map[string]any:
		if after, isObject := after.(map[string]any); isObject {
			return check.compareObjects(before, after)
		}
	case json.Number:
		after, isNumber := after.(json.Number)
		if isNumber && after != before && len(before) > maxExactDigits && !strings.ContainsAny(string(before), ".eE") {
			return fmt.Errorf("a merge would round %s to %s; use an integer type or json.Number", before, after)
		}
	}
	return nil
}

func (check lossCheck) compareLists(before, after []any) error {
	if len(after) < len(before) {
		return fmt.Errorf("a merge would keep only %d of an array's %d elements", len(after), len(before))
	}
	for index, element := range before {
		if element == nil && after[index] != nil {
			return fmt.Errorf("a merge would turn a null element into %v; use a pointer type", after[index])
		}
		if err := check.compare(element, after[index]); err != nil {
			return err
		}
	}
	return nil
}

func (check lossCheck) compareObjects(before, after map[string]any) error {
	for _, name := range slices.Sorted(maps.Keys(before)) {
		if value, isKept := after[name]; isKept {
			if err := check.compare(before[name], value); err != nil {
				return err
			}
			continue
		}
		for newName := range after {
			if strings.EqualFold(name, newName) {
				const format = "a merge would rename the field %q to %q; give it the tag `json:%[1]q`"
				return fmt.Errorf(format, name, newName)
			}
		}
		if check.isIgnored(before, name) {
			return fmt.Errorf("a merge would drop the field %q; add it to the type", name)
		}
	}
	return nil
}

// isIgnored tells an unknown field from an omitted default: only the former tolerates nonsense.
func (check lossCheck) isIgnored(object map[string]any, name string) bool {
	if check.declared[name] || len(check.declared) == maxProbes {
		return false
	}
	original := object[name]
	object[name] = [][][]string{{{"?"}}}
	changed := encode(check.input)
	object[name] = original
	probe := reflect.New(check.valueType).Interface()
	if unmarshal(changed, probe) == nil && bytes.Equal(encode(probe), check.output) {
		return true
	}
	check.declared[name] = true
	return false
}

func containsAll(list, elements []any) bool {
	present := map[string]bool{}
	for _, element := range list {
		present[string(encode(element))] = true
	}
	return !slices.ContainsFunc(elements, func(element any) bool { return !present[string(encode(element))] })
}

// A jsonOutline is what a loss would change in a JSON text. It costs much less than decoding the text.
type jsonOutline struct {
	names         []string // sorted, with their escapes, and including long runs of digits
	commas, nulls int
}

func (one jsonOutline) equals(other jsonOutline) bool {
	return one.commas == other.commas && one.nulls == other.nulls && slices.Equal(one.names, other.names)
}

func outline(encoded []byte) (result jsonOutline) {
	start, end := 0, 0
	for index := 0; index < len(encoded); index++ {
		switch encoded[index] {
		case ',':
			result.commas++
		case 'n':
			result.nulls++
		case '0', '1', '2', '3', '4', '5', '6', '7', '8', '9':
			first := index
			for index+1 < len(encoded) && '0' <= encoded[index+1] && encoded[index+1] <= '9' {
				index++
			}
			if index-first >= maxExactDigits {
				result.names = append(result.names, string(encoded[first:index+1]))
			}
		case ':':
			result.names = append(result.names, string(encoded[start:end]))
		case '"':
			start = index + 1
			for index++; encoded[index] != '"'; index++ {
				if encoded[index] == '\\' {
					index++
				}
			}
			end = index
		}
	}
	slices.Sort(result.names)
	return result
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
