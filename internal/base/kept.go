package base

import "strings"

// KeptAside begins the reason of a replica that has stopped because it may have acknowledged writes that its shard lacks. Only an
// operator may have its data removed. Never reword the text: older releases know no flag for this state, and match the text.
const KeptAside = "kept aside: "

// IsKeptAside reports whether a stopped replica is kept aside, given the flag and the reason that its node has sent. The reason
// counts only because older releases do not set the flag.
func IsKeptAside(flag bool, reason string) bool { return flag || strings.HasPrefix(reason, KeptAside) }
