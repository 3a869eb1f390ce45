// Package tworafts lets one test binary link both etcd's Raft library and Shardd's. They register protobuf messages of the same
// names, which would make the protobuf runtime panic at startup. Neither library looks its messages up by name.
//
// Go initializes the packages whose imports are ready in the order of their paths. This package imports only os, and its path
// sorts before go.etcd.io, so it runs before both libraries.
package tworafts

import "os"

var _ = os.Setenv("GOLANG_PROTOBUF_REGISTRATION_CONFLICT", "ignore")
