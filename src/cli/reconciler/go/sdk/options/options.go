// Package options gives a module the table setting reconciler_options. A module takes options only if
// it imports this package.
package options

import (
	"bytes"
	"encoding/json"
	"errors"
)

var configure = func([]byte) error { return errors.New("call options.Export from an init function") }

// Export registers a function that keeps a table's options, or returns why it rejects them. It runs
// before each merge, unless the table has no options. Call Export from an init function.
//
// Nodes learn of a change at different times, so values written with different options must merge.
func Export[T any](keep func(options T) error) {
	configure = func(encoded []byte) error {
		var options T
		decoder := json.NewDecoder(bytes.NewReader(encoded))
		decoder.DisallowUnknownFields()
		if err := decoder.Decode(&options); err != nil {
			return err
		}
		return keep(options)
	}
}
