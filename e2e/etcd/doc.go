// Package etcd tests keyspaces on real shardd processes against outside references: a real etcd, the storage tests of Kubernetes,
// and etcd's robustness validator. It is a module of its own, so that Shardd does not depend on them. README.md says how to run it.
package etcd
