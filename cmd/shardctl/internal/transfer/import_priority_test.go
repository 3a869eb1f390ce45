package transfer

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func TestImportsHaveLowPriorityUnlessTheFlagSaysNormal(t *testing.T) {
	for _, c := range []*cobra.Command{newImport(nil), newImportEtcd(nil)} {
		flag := c.Flags().Lookup("priority").Value
		if flag.String() != "low" {
			t.Errorf("%s: the default is %s", c.Name(), flag)
		}
		if err := c.ParseFlags([]string{"--priority", "normal"}); err != nil || flag.String() != "normal" {
			t.Errorf("%s: --priority normal gives %s, %v", c.Name(), flag, err)
		}
		if err := c.ParseFlags([]string{"--priority", "high"}); err == nil || !strings.Contains(err.Error(), "want low or normal") {
			t.Errorf("%s: --priority high: %v", c.Name(), err)
		}
	}
}
