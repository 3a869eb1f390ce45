package node

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/test/pkitest"
)

func TestEventsSayWhatHasChangedInTheAccessDocumentAndTheRules(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		p := securedProcs(t, pkitest.New(t, base.ClusterID{}), 1)[0]
		time.Sleep(10 * time.Second) // the meta leader looks at the first versions
		applyRights(t, p, "  - {name: shop, grants: [{on: {prefix: shop/}, may: [read]}]}\n")
		if _, err := p.admin().ApplyZones(testContext(t), &pb.ApplyZonesRequest{Yaml: "rules: [{name: archive, prefix: old/, replicas: 1}]"}); err != nil {
			t.Fatal(err)
		}
		for summary, detail := range map[string]string{"The access document changed": "shop/", "The placement rules changed": "archive"} {
			eventually(t, summary, func(ctx context.Context) error {
				list, err := p.admin().ListEvents(ctx, &pb.ListEventsRequest{})
				for _, e := range list.GetEvents() {
					if strings.HasPrefix(e.Summary, summary) && strings.Contains(e.Detail, detail) {
						return nil
					}
				}
				return fmt.Errorf("no event names %s: %v, %v", detail, list, err)
			})
		}
	})
}
