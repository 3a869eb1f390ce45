package base

import "testing"

func TestSplitKeysInKeyspaces(t *testing.T) {
	for _, c := range []struct {
		key, moved string
		cuts       bool
	}{
		{"other/a/1/z", "other/a/1/z", false},
		{"_etcd/a", "_etcd/a", false},
		{"_etcd/a/", "_etcd/a/", false},
		{"_etcd/a/0000002a/vz", "_etcd/a/0000002a/vz", true},
		{"_etcd/a/0000002a/x\x00\x01", "_etcd/a/0000002a/x\x00\x01", true},
		{"_etcd/a/0000002a/yl\x00\x01", "_etcd/a/0000002a/y", true},
		{"_etcd/a/0000002a/z", "_etcd/a/0000002a/y", true},
	} {
		key := UserKey([]byte(c.key))
		if moved, cuts := KeyspaceSplitKey(key)[1:], CutsKeyspace(key); string(moved) != c.moved || cuts != c.cuts {
			t.Errorf("%q: moved to %q, cuts a keyspace: %t", c.key, moved, cuts)
		}
	}
}
