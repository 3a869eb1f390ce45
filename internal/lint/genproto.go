//go:build gomodtidy

// This file is never compiled. Its import makes `go mod tidy` keep the requirement on google.golang.org/genproto.
//
// Until May 2023, that module held packages that gRPC now takes from google.golang.org/genproto/googleapis/rpc. etcd's client
// requires such a version up to 3.5.9. Unless Shardd requires a later one, a program with both fails with "ambiguous import".

package lint

import _ "google.golang.org/genproto/protobuf/ptype"
