package httpapi

import (
	"cmp"
	"net/http"
	"strings"
)

// sentPath returns the path of a request in a form in which an escaped slash is not a slash.
func sentPath(r *http.Request) string { return cmp.Or(r.URL.RawPath, r.URL.EscapedPath()) }

// Serves reports whether a request is for the API.
func Serves(r *http.Request) bool { return strings.HasPrefix(sentPath(r), root) }

var errLeavesKeys = invalid(`the path leads out of /v1/kv/ if its ".." are resolved, so a proxy may have taken it for another ` +
	"route: write such a key with /v1/batch, and read it with /v1/kv?prefix=KEY")

// leavesKeys reports whether a proxy may read a path below keyRoot as one that is not below it. key is the rest of the path, as it was
// sent. A proxy resolves ".." before it applies its rules, but may forward the original path. It would then take
// /v1/kv/a/../../../metrics for /metrics, while the node would take it for a key.
//
// Proxies differ in whether an escaped slash or a backslash separates segments, so leavesKeys tries each combination.
func leavesKeys(key string) bool {
	if !strings.Contains(key, "..") && !strings.Contains(key, "%2e") && !strings.Contains(key, "%2E") {
		return false
	}
	key = strings.NewReplacer("%2e", ".", "%3b", ";", "%3f", "?", "%23", "#").Replace(strings.ToLower(key))
	separators := []string{"%2f", `\`, "%5c"}
	for chosen := range 1 << len(separators) {
		path := key
		for i, s := range separators {
			if chosen&(1<<i) != 0 {
				path = strings.ReplaceAll(path, s, "/")
			}
		}
		if climbsOut(path) {
			return true
		}
	}
	return false
}

// climbsOut reports whether a relative path is above its start at any point.
func climbsOut(path string) bool {
	depth := 0
	for segment := range strings.SplitSeq(path, "/") {
		if end := strings.IndexAny(segment, ";?#"); end >= 0 { // some proxies ignore the rest
			segment = segment[:end]
		}
		switch segment {
		case "", ".":
		case "..":
			depth--
		default:
			depth++
		}
		if depth < 0 {
			return true
		}
	}
	return false
}
