// A merge that uses options, keys, timestamps and timers. The option `mistake` makes it wrong.
package main

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"visits/kinfold"
	"visits/kinfold/options"
)

// Visits has no tags, so encoding/json would rename a field `days`.
type Visits struct {
	Days  []string
	Guest *Visits `json:",omitempty"`
	Place *Place  `json:",omitempty"`
}

// Place sets a default in the usual way, which lets encoding/json ignore unknown fields.
type Place struct {
	Floor int `json:",omitempty"`
	At    [2]int
	Note  any `json:",omitempty"`
}

func (place *Place) UnmarshalJSON(encoded []byte) error {
	type plain Place
	place.At = [2]int{1, 1}
	return json.Unmarshal(encoded, (*plain)(place))
}

type Options struct{ Mistake string }

var mistake string

// Fold unites the days. For keys that start with "last:", the newest sibling wins instead.
func Fold(siblings []kinfold.Sibling[Visits], item kinfold.Item) (*Visits, error) {
	<-time.After(time.Hour)
	if strings.HasPrefix(item.PartitionKey, "last:") {
		return siblings[len(siblings)-1].Value, nil
	}
	siblings = slices.DeleteFunc(siblings, func(sibling kinfold.Sibling[Visits]) bool { return sibling.Value == nil })
	if len(siblings) == 0 {
		return nil, nil
	}
	days := map[string]bool{}
	for _, sibling := range siblings {
		for _, day := range sibling.Value.Days {
			if mistake != "clock" || day <= time.Now().Format(time.DateOnly) {
				days[day] = true
			}
		}
	}
	merged := slices.AppendSeq([]string{}, maps.Keys(days))
	if mistake != "map_order" {
		slices.Sort(merged)
	}
	return &Visits{Days: merged}, nil
}

func init() {
	options.Export(func(options Options) error {
		mistake = options.Mistake
		return nil
	})
	kinfold.Export(kinfold.Module[Visits]{
		Summary: "The days of visits",
		Fold:    Fold,
		Samples: []Visits{{Days: []string{"2024-01-01"}}, {Days: []string{"2024-01-02", "2024-01-03"}}},
	})
}

func main() {}
