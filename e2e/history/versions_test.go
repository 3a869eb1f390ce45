package history

import (
	"errors"
	"testing"
)

func TestEachAnomalyOfVersionsIsFound(t *testing.T) {
	type versions = map[string]uint64
	x1, y2 := appends{"x": 1}, appends{"y": 2}
	noX, withX, xy := Lists{"x": nil}, Lists{"x": {1}}, Lists{"x": {1}, "y": {2}}
	writeX, writeY := Txn{Appends: x1, Version: 10}, Txn{Appends: y2}
	for _, tc := range []struct {
		name string
		txns []Txn
		want error
	}{
		{"readers on both sides", []Txn{writeX, writeY, {Reads: noX, ReadVersion: 9}, {Reads: withX, ReadVersion: 10}}, nil},
		{"writer before the write that it has missed", []Txn{writeX, {Reads: noX, ReadVersion: 5, Appends: y2, Version: 9}}, nil},

		{"row with another version than its commit", []Txn{writeX, writeY, {Reads: withX, RowVersions: versions{"x": 11}}}, ErrVersion},
		{"batch with two versions", []Txn{{Appends: appends{"x": 1, "y": 2}}, {Reads: xy, RowVersions: versions{"x": 1, "y": 2}}}, ErrVersion},
		{"row above the read version", []Txn{writeX, writeY, {Reads: withX, ReadVersion: 9}}, ErrVersion},
		{"missed row at the read version", []Txn{writeX, writeY, {Reads: noX, ReadVersion: 10}}, ErrVersion},
		{"two states at one version", []Txn{
			{Appends: x1}, writeY, {Reads: noX, ReadVersion: 10}, {Reads: withX, RowVersions: versions{"x": 7}, ReadVersion: 10},
		}, ErrVersion},
		{"commit at its read version", []Txn{writeX, {ReadVersion: 20, Appends: y2, Version: 20}}, ErrVersion},
		{"writer after the write that it has missed", []Txn{writeX, {Reads: noX, Appends: y2, Version: 11}}, ErrVersion},
		{"writer before the write that it has seen", []Txn{writeX, {Reads: withX, Appends: y2, Version: 9}}, ErrVersion},
	} {
		if err := CheckLists(tc.txns, xy); err != nil {
			t.Fatalf("%s: %v", tc.name, err)
		}
		if err := CheckVersions(tc.txns, xy); !errors.Is(err, tc.want) {
			t.Errorf("%s: want %v, got: %v", tc.name, tc.want, err)
		}
	}
}
