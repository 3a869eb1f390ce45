apiVersion: v2
name: shardd
description: A sharded, replicated key-value store that also serves etcd's API
type: application
home: https://github.com/shardd/shardd
version: 0.0.0-dev
appVersion: 0.0.0-dev
