package restore

import (
	"context"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/wire"
)

// withDeprecated completes a Config that was written before it had Keyspaces and CheckNodes.
func (cfg Config) withDeprecated() Config {
	if cfg.Keyspaces == nil {
		cfg.Keyspaces = onlyActivation(cfg.Activate)
	}
	if cfg.CheckNodes == nil {
		cfg.CheckNodes = func(context.Context, string, string) error { return nil }
	}
	return cfg
}

// onlyActivation implements Keyspaces with Config.Activate. It knows no existing keyspaces, so their rows count like any others.
type onlyActivation func(context.Context, *pb.ActivateKeyspaceRequest) (*pb.ActivateKeyspaceResponse, error)

func (onlyActivation) Recognize(suffix, _ []byte) bool { return string(suffix) == headSuffix }

func (onlyActivation) InspectHead([]byte) (string, uint64) { return stateActive, 0 }

func (onlyActivation) Within(context.Context, wire.Span, func(*pb.KeyspaceInfo, [][]byte)) error {
	return nil
}

func (onlyActivation) Reserve(context.Context, string, uint64) error { return nil }

func (f onlyActivation) Activate(ctx context.Context, name string) (*pb.KeyspaceInfo, string, error) {
	resp, err := f(ctx, &pb.ActivateKeyspaceRequest{Name: name})
	return resp.GetKeyspace(), "", err
}
