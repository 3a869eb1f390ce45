package backup

import (
	"context"
	"errors"
	"strings"
	"testing"

	sharddv1 "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/client/admin"
	"github.com/shardd/shardd/cmd/shardctl/internal/env"
	"github.com/shardd/shardd/internal/cli"
)

func TestAReplacementThatIsCutOffMayHaveHappened(t *testing.T) {
	interrupted, cancel := context.WithCancel(t.Context())
	cancel()
	advice := func(ctx context.Context, phase string, kind error) string {
		req, last := &sharddv1.RestoreRequest{ReplaceKeyspaces: true}, &sharddv1.RestoreResponse{Phase: phase}
		err := explainRestore(backupCall{long: ctx}, &env.Conn{}, req, last, false, &admin.Error{Kind: kind})
		e, ok := errors.AsType[*cli.Error](err)
		if !ok {
			t.Fatalf("the error has no advice: %v", err)
		}
		return e.Next
	}
	for _, phase := range []string{"checking", "splitting", "ingesting"} {
		for name, got := range map[string]string{
			"an interrupt":    advice(interrupted, phase, admin.ErrTimedOut),
			"a timeout":       advice(t.Context(), phase, admin.ErrTimedOut),
			"a broken stream": advice(t.Context(), phase, admin.ErrUnreachable),
		} {
			if !strings.Contains(got, "either replaced or as it was") {
				t.Errorf("after %s in the phase %s, the advice is %q", name, phase, got)
			}
		}
	}
	if got := advice(t.Context(), "checking", admin.ErrConflict); got != "" {
		t.Errorf("after a refusal, the advice is %q", got)
	}
}
