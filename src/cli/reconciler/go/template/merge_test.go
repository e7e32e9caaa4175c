// Run with `go test`. `kinfold reconciler check` tests the merge laws on the samples.

package main

import (
	"reflect"
	"testing"
)

func TestMergeKeepsTheWishesOfBothWriters(t *testing.T) {
	// A merge may modify its arguments, so each call gets new ones.
	ann := func() GiftList { return GiftList{"fig": {"ann"}} }
	bob := func() GiftList { return GiftList{"fig": {"bob"}, "nut": {"bob"}} }
	want := GiftList{"fig": {"ann", "bob"}, "nut": {"bob"}}
	for _, got := range []GiftList{Merge(ann(), bob()), Merge(bob(), ann())} {
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}
