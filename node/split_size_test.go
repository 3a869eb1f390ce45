package node

import (
	"context"
	"fmt"
	"strings"
	"testing"

	pb "github.com/shardd/shardd/api/shardd/v1"
)

func TestTheSplitSizeOfAClusterCanBeSetAndMadeAutomaticAgain(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := newProc(t, "p").start()
		initAll(t, p, []*proc{p}, 1)
		expect := func(req *pb.SetBalanceRequest, size uint64, why string) {
			t.Helper()
			eventually(t, why, func(ctx context.Context) error {
				resp, err := p.admin().SetBalance(ctx, req)
				if l := resp.GetLimits(); err == nil && (l.SplitBytes != size || !strings.Contains(l.SplitBytesReason, why)) {
					return fmt.Errorf("the limits are %v", l)
				}
				return err
			})
		}
		expect(&pb.SetBalanceRequest{}, 256<<20, "doubles above 64 GiB")
		expect(&pb.SetBalanceRequest{Limits: &pb.BalanceLimits{SplitBytes: 1 << 30}}, 1<<30, "set for the cluster")
		expect(&pb.SetBalanceRequest{ResetSplitBytes: true}, 256<<20, "doubles above 64 GiB")
	})
}
