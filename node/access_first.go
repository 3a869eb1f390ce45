package node

import (
	"context"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/node/internal/caller"
	"github.com/shardd/shardd/node/internal/cluster"
)

// firstLimit bounds how long a node tries to write the first access document.
const firstLimit = time.Minute

// writeFirst makes whoever has had this node make the cluster its admin, if a certificate names that one. The node does it
// by itself: the call of init may have ended before the meta shard could take it. After a crash in between there is no
// document, which `shardctl status` says.
func (s *accessCopy) writeFirst(ctx context.Context) {
	who := s.m.n.enroller.Founder()
	if who == nil || who.Principal == "" {
		return
	}
	ctx, cancel := context.WithTimeout(caller.WithRequester(ctx, *who), firstLimit)
	defer cancel()
	none := uint64(0)
	req := &pb.ApplyAccessRequest{
		Yaml:    "# Written by init, whose caller is the admin.\n" + string(access.First(who.Principal).Marshal()),
		Version: &none,
	}
	var err error
	for s.version() == 0 && ctx.Err() == nil {
		if _, err = (&adminService{n: s.m.n}).ApplyAccess(ctx, req); err == nil {
			return
		}
		pause(ctx, cluster.PollInterval)
	}
	if s.version() == 0 {
		s.m.log.Warn("no access document was written, so that everybody with a certificate may do everything", "err", err,
			"remedy", "shardctl access apply")
	}
}

// awaitFirst waits until the first document is there, if there is to be one.
func (s *accessCopy) awaitFirst(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, cluster.CallTimeout)
	defer cancel()
	for who := s.m.n.enroller.Founder(); who != nil && who.Principal != "" && s.version() == 0 && ctx.Err() == nil; {
		pause(ctx, cluster.PollInterval)
	}
}
