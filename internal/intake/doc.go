// Package intake sits between a listener and its gRPC server. It limits two resources that callers can use up before any handler
// sees them: connections, each of which takes a file descriptor, and memory for partly received messages.
//
// It changes the data of a connection in only two cases. If there is no memory for a message, it changes the message's length to
// a value that gRPC rejects (frames.go), and the text of that rejection to one of overload (overload.go). And a message that is
// too large gets a status that clients do not retry. It does not do
// authorization. It tells nodes from clients only to reserve connections for nodes, and tells clients apart only to count their
// connections.
//
// # Connections
//
//	accepted ── a client slot is free ───────────────────────> client, or node if its first request says so
//	         ├─ only node slots are free ──> on trial ── first request is from a node ──> node
//	         │                                  └─────── from a client, or too late ────> closed
//	         └─ no slot is free: the oldest connection on trial is closed, or else the new connection
//
// A client that has reached its own connection limit (Accounts) is treated as if no client slot were free, because its new
// connection may still turn out to be a node's. A TLS connection counts against its host until its certificate identifies it.
//
// When intake closes a connection, the caller has either received nothing or been told that none of its requests was processed.
// So the caller can safely try another node.
//
// # HTTP
//
// The HTTP address shares these limits through a Lobby. Reject ends an HTTP request whose body is not wanted.
package intake
