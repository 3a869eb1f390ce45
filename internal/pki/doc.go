// Package pki handles identities in a cluster: X.509 certificates that name a node or a principal by a URI, their files, and the
// TLS configurations built from them. Nodes and clients never check host names.
//
//	shardd://CLUSTER                  the certificate authority (CA) of a cluster
//	shardd://CLUSTER/node/3           node n3
//	shardd://CLUSTER/pod/db-2         the node in a pod of a StatefulSet: n3, or n1003 after its volume was replaced
//	shardd://CLUSTER/principal/NAME   a user or a program
//
// If a certificate from another PKI has no such URI, its subject's common name is the principal's name. A node always needs the
// URI. The package does not do authorization, and opens no connections.
package pki
