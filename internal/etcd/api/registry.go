// Package api holds a copy of etcd's API in the directories below it: the messages, the gRPC services, the JSON gateway and the
// errors. That code is the work of the etcd Authors, under the Apache License 2.0 in the file LICENSE. copy.sh makes the copy.
//
// Shardd must not require the module go.etcd.io/etcd/api/v3. Go selects the highest version that any module requires, and etcd's
// clients 3.5 and 3.6 do not compile with version 3.7 of that module. docs/design/keyspaces.md compares the alternatives.
//
// The copy keeps all of etcd's protobuf names, so it is the same on the wire. A program that also links etcd's own packages would
// panic at start if both registered those names globally. The copy therefore uses the registries of this package.
package api

import "google.golang.org/protobuf/reflect/protoregistry"

// Files and Types replace protoregistry.GlobalFiles and protoregistry.GlobalTypes for etcd's API. They change only while the
// packages of the copy are initialized.
var (
	Files = new(protoregistry.Files)
	Types = new(protoregistry.Types)
)
