package verdict

import (
	"fmt"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// NoNewConnection begins the error of a peer that still answers on a connection from before. The next restart or network
// fault cuts the two nodes off from each other.
const NoNewConnection = "open connections still work, but a new one fails: "

// TLSRemedy is what to do when two ends do not agree on TLS.
const TLSRemedy = "the CA file of every node and client must hold the CA of every certificate in use: the old and the new one " +
	"while a CA is replaced (docs/howto/secure.md#renew); `shardctl certs show CERT --ca CA` checks a pair"

// tlsMarks begin the errors of package transport about TLS. gRPC keeps only their text.
var tlsMarks = []string{"the other end refuses the certificate", "the other end speaks no TLS", "this node takes only TLS", "TLS: "}

// TLSCause returns what the error of a connection says about TLS, "" if it failed for another reason.
func TLSCause(text string) string {
	for _, mark := range tlsMarks {
		if at := strings.Index(text, mark); at >= 0 {
			cause, _, _ := strings.Cut(text[at:], "\n")
			return strings.ReplaceAll(strings.TrimSuffix(cause, `"`), `\"`, `"`)
		}
	}
	return ""
}

// WayOut says how a member that is down stops failing the health check, "" if it is up. The cluster replaces the replicas of
// such a node by itself, but never removes the node, because it may come back.
func WayOut(n *pb.NodeInfo) string {
	id := base.StoreID(n.GetNodeId())
	switch {
	case id == 0 || n.GetAlive() || n.GetCommission() == "removed":
		return ""
	case n.GetCommission() == "decommissioned":
		return fmt.Sprintf("%s is decommissioned: run `shardctl nodes remove %[1]s`", id)
	}
	return fmt.Sprintf("%s is down: start it, or, if it is gone for good, run `shardctl nodes remove %[1]s --dead`", id)
}
