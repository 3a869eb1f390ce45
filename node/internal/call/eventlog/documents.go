package eventlog

import (
	"strings"

	"github.com/shardd/shardd/internal/access"
	"github.com/shardd/shardd/placement/rules"
)

// Documents is the access document and the placement rules, each with its version. Either may be nil.
type Documents struct {
	Access        *access.Document
	AccessVersion uint64
	Rules         *rules.Set
	RulesRevision uint64
}

// The stored state has only the versions of the documents. So a Recorder can list their changes only if it has seen the earlier
// version itself, which a leader that has just started has not.

// accessChanges lists what has changed from one version of the access document to another, if both are known.
func accessChanges(was, is Documents, from, to uint64) string {
	if was.Access == nil || is.Access == nil || was.AccessVersion != from || is.AccessVersion != to {
		return ""
	}
	return oneLine(access.Diff(was.Access, is.Access))
}

// rulesChanges is accessChanges for the placement rules.
func rulesChanges(was, is Documents, from, to uint64) string {
	if was.Rules == nil || is.Rules == nil || was.RulesRevision != from || is.RulesRevision != to {
		return ""
	}
	return oneLine(rules.Diff(was.Rules, is.Rules, nil))
}

func oneLine(lines []string) string {
	return strings.Join(strings.Fields(strings.Join(lines, "; ")), " ")
}
