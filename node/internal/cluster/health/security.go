package health

import (
	"fmt"
	"time"

	"github.com/shardd/shardd/internal/pki"
	"github.com/shardd/shardd/node/internal/audit"
)

// A certificate should be renewed well before it expires. For a short-lived certificate, which a program renews, these margins
// shrink to a fraction of its lifetime.
const (
	renewSoon = 30 * 24 * time.Hour // the process log and the check warn
	renewNow  = 7 * 24 * time.Hour  // the check fails
)

// CertificateExpiry describes when the node's certificate or a CA above it expires, and reports whether that is within the margins
// above. Each certificate has the margins of its own lifetime. It names a CA that is more urgent than the certificates below it,
// or that expires no later than they do, because renewing those would gain nothing.
func CertificateExpiry(own *pki.Credentials, now time.Time) (detail string, soon, late bool) {
	const (
		isFine = iota
		isSoon
		isLate
		isOver
	)
	state := func(l pki.Link) int {
		switch lifetime, left := l.Until.Sub(l.From), l.Until.Sub(now); {
		case left <= 0:
			return isOver
		case left < min(renewNow, lifetime/10):
			return isLate
		case left < min(renewSoon, lifetime/3):
			return isSoon
		}
		return isFine
	}
	chain := own.Chain()
	due, worst := chain[0], state(chain[0])
	for _, ca := range chain[1:] {
		if !ca.Until.After(due.Until) || state(ca) > worst {
			due, worst = ca, max(worst, state(ca))
		}
	}
	detail = "valid until " + due.Until.UTC().Format("2006-01-02 15:04 UTC")
	switch {
	case worst == isOver:
		detail = due.Name + " has expired, so other nodes reject this node; it was " + detail
	case due.CA:
		detail = due.Name + " is " + detail
	}
	switch {
	case worst == isFine:
	case due.CA || own.Identity().Pod != "":
		detail += "; " + due.Remedy + ". No restart is needed"
	default:
		detail += fmt.Sprintf("; if shardctl issued it, renew it with `shardctl certs node %d --renew`. No restart is needed",
			own.Identity().Node)
	}
	return detail, worst >= isSoon, worst >= isLate
}

// Certificate fails if the node's certificate or a CA above it is about to expire, or if its replacement is invalid. own is nil
// without TLS.
func Certificate(own *pki.Credentials) Result {
	if own == nil {
		return Result{}
	}
	if err := own.Look(); err != nil {
		return Fail("the new certificate files were rejected, and the old certificate stays in use: %v", err)
	}
	detail, _, late := CertificateExpiry(own, time.Now())
	return Result{OK: !late, Detail: detail}
}

// AuditLog fails while events are being lost. log is nil if auditing is off.
func AuditLog(log *audit.Log) Result {
	if log == nil {
		return Result{}
	}
	if err := log.Trouble(); err != nil {
		return Fail("the audit log cannot be written, so events are not recorded; check its file and disk: %v", err)
	}
	return Pass("ok")
}

// Access reports which access document is in force. closed is the error of a node that needs one and has none. Any other node without
// a document serves callers without TLS anyway.
func Access(version uint64, closed error) Result {
	if closed != nil {
		return FromError(closed)
	}
	if version == 0 {
		return Pass("no access document: every caller that can connect may do everything")
	}
	return Pass("the access document has version %d", version)
}
