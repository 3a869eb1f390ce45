// Package rpc holds what both ends of a gRPC connection to a node share: the dial options, the codec and its buffers, the
// streams of operations, the check of who answers at an address, and the dialling side of TLS and tokens.
//
// The Go client links this package, so it must not import Raft or anything that only a node needs. That belongs to the packages
// rpcserver, nodetls and transport.
package rpc
