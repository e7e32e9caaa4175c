// NAME: a shared gift list. Replace it with the merge function for your own data.
package main

import (
	"slices"

	"NAME/kinfold"
)

// GiftList maps each gift to the people who want it: {"fig":["ann","bob"]}.
type GiftList map[string][]string

// Merge merges two concurrent values.
//
// Replicas merge in any order and grouping, and more than once. The function must therefore be
// commutative, associative and idempotent, like a union or a maximum, and unlike a sum.
func Merge(a, b GiftList) GiftList {
	merged := GiftList{}
	for _, list := range []GiftList{a, b} {
		for gift := range list {
			names := append(append([]string{}, a[gift]...), b[gift]...)
			slices.Sort(names)
			merged[gift] = slices.Compact(names)
		}
	}
	return merged
}

func init() {
	kinfold.Export(kinfold.Module[GiftList]{
		Summary: "KIND",
		Version: "0.1.0",
		Merge:   Merge,
		Samples: []GiftList{
			{},
			{"fig": {"ann"}},
			{"fig": {"bob"}, "nut": {"bob"}},
			{"nut": {"ann", "eve"}},
		},
	})
}

// Go requires a main function. kinfold does not call it.
func main() {}
