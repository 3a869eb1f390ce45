// Package contexts stores the clusters that a user works with, each under a name. A context has endpoints, and the paths of the
// user's credentials and CA. The package reads and writes one YAML file:
//
//	current-context: prod
//	contexts:
//	  prod:
//	    endpoints: [10.0.0.1:7400, 10.0.0.2:7400]
//	    tls-ca: /home/ada/prod/ca.crt
//	    tls-cert: /home/ada/prod/client-ada.crt
//	    tls-key: /home/ada/prod/client-ada.key
//	    cluster: 000102030405060708090a0b0c0d0e0f
//
// The file contains paths, never secrets. Changes preserve comments and unknown fields. The package opens no connections.
package contexts
