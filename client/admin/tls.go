package admin

import (
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/rpc"
)

// Option is an option of Open. It lets callers pass options without importing gRPC.
type Option = grpc.DialOption

// tlsOption names files, which Open reads.
type tlsOption struct {
	grpc.EmptyDialOption
	ca, cert, key string
}

// tokenOption shows a token.
type tokenOption struct {
	grpc.EmptyDialOption
	show grpc.DialOption
}

// WithTLS makes the Client use TLS, and accept only nodes whose certificates are signed by the CA in the file ca. The files cert
// and key hold the caller's own certificate and private key. Both may be empty if you use WithToken or WithTokenFile instead.
// The option works only with Open.
func WithTLS(ca, cert, key string) Option { return &tlsOption{ca: ca, cert: cert, key: key} }

// clusterOption names a cluster.
type clusterOption struct {
	grpc.EmptyDialOption
	id string
}

// WithCluster sets the expected cluster id, as `shardctl status` prints it. The Client then rejects responses from any other
// cluster. By default it uses the cluster of the first node that responds. The option works only with Open.
func WithCluster(id string) Option { return &clusterOption{id: id} }

// WithToken authenticates the caller with a token. It requires WithTLS, and works only with Open.
func WithToken(token string) Option { return &tokenOption{show: rpc.Token(token)} }

// WithTokenFile is WithToken for a token in a file, which may be replaced while the Client is in use.
func WithTokenFile(name string) Option { return &tokenOption{show: rpc.TokenFile(name)} }

// settle puts options of gRPC in the place of this package's own, and returns the cluster that they name, or a zero one.
func settle(opts []grpc.DialOption) (out []grpc.DialOption, cluster base.ClusterID, err error) {
	token, secure := false, false
	for _, o := range opts {
		switch o := o.(type) {
		case *clusterOption:
			var ok bool
			if cluster, ok = base.ParseClusterID(o.id); !ok && o.id != "" {
				return nil, cluster, fmt.Errorf("cluster id %q: want 32 hex digits, as `shardctl status` prints them", o.id)
			}
		case *tlsOption:
			tls, err := rpc.ClientTLS(o.ca, o.cert, o.key)
			if err != nil {
				return nil, cluster, err
			}
			secure = true
			out = append(out, tls...)
		case *tokenOption:
			token = true
			out = append(out, o.show)
		default:
			secure = true // perhaps: gRPC says if it is not
			out = append(out, o)
		}
	}
	if token && !secure {
		return nil, cluster, errors.New("a token can only be sent over TLS: add WithTLS")
	}
	return out, cluster, nil
}
