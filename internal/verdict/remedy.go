package verdict

import (
	"fmt"
	"strings"

	pb "github.com/shardd/shardd/api/shardd/v1"
	"github.com/shardd/shardd/internal/base"
)

// NoNewConnection begins the error for a peer that responds only on an existing connection. After the next restart or network
// fault, the two nodes cannot communicate.
const NoNewConnection = "open connections still work, but a new one fails: "

// TLSRemedy is what to do when two ends do not agree on TLS.
const TLSRemedy = "the CA file of every node and client must contain the CA of every certificate in use. While you replace a " +
	"CA, it must contain both CAs (docs/howto/secure.md#renew). `shardctl certs show CERT --ca CA` checks a certificate " +
	"against a CA"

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

// WayOut returns the remedy for a member that is down, or "" if it is up. The cluster replaces the replicas of such a node
// automatically, but never removes the node, because it may come back.
func WayOut(n *pb.NodeInfo) string {
	id := base.StoreID(n.GetNodeId())
	switch {
	case id == 0 || n.GetAlive() || n.GetCommission() == "removed":
		return ""
	case n.GetCommission() == "decommissioned":
		return fmt.Sprintf("%s is decommissioned: run `shardctl nodes remove %[1]s`", id)
	}
	return fmt.Sprintf("%s is down: start it or, if it is permanently lost, run `shardctl nodes remove %[1]s --dead`", id)
}
