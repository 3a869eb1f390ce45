package doctor

import (
	"strings"

	"github.com/shardd/shardd/internal/keyfile"
	"github.com/shardd/shardd/internal/verdict"
)

// encryption lists the bytes under each key, and the ways in which rows of an encrypted node can still reach a disk in clear. It is left
// out for a node without a key file.
func encryption(_ *Cluster, n *Node) Result {
	r, c := n.Report.GetEncryption(), n.config()
	if len(r.GetKeys()) == 0 {
		return Result{}
	}
	encrypts := r.GetCurrentKey() != keyfile.None
	found, remedies := []string{verdict.Encryption(r)}, []string{}
	for _, w := range []struct {
		holds        bool
		what, remedy string
	}{
		{r.GetUnconvertedBytes() > 0, "the old keys are still needed", "watch `shardctl nodes encryption`"},
		{r.GetKeyFileProblem() != "", r.GetKeyFileProblem(), "check the key file, and restart the node"},
		{encrypts && c.AuditKeys == "plain" && c.AuditLog != "off", "the audit log has keys in clear", "set `--audit-keys hash`"},
		{encrypts && c.BackupKeyFile == keyfile.None, "backups are not encrypted", "set `--backup-key-file` to a key file"},
		{encrypts && n.Report.GetSystem().GetSwappedBytes() > 0, "memory with rows and keys is swapped out", "disable or encrypt swap"},
	} {
		if w.holds {
			found, remedies = append(found, w.what), append(remedies, w.remedy)
		}
	}
	return result(grade(len(remedies) > 0, false), strings.Join(remedies, "; "), "%s", strings.Join(found, "; "))
}
