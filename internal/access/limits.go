package access

import (
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/shardd/shardd/internal/base"
	"github.com/shardd/shardd/internal/config"
	"github.com/shardd/shardd/internal/quota"
	"github.com/shardd/shardd/internal/yamlfile"
)

// Limits is what a principal may take of each node. 0: the document does not say; quota.None: as much as there is.
type Limits quota.Limits

// noLimit is how the document says quota.None.
const noLimit = "none"

// leastBytes is room for the largest batch. With less, it could never be done.
const leastBytes = 2 * base.MaxBatchSize

func (p *parser) limits(n *yaml.Node) (out Limits) {
	read := make(map[string]func(*yaml.Node), len(out))
	for k := range quota.NumKinds {
		read[k.String()] = func(v *yaml.Node) {
			text := strings.TrimSpace(p.scalar(v, k.String()))
			switch {
			case v.Kind != yaml.ScalarNode:
			case strings.EqualFold(text, noLimit):
				out[k] = quota.None
			case k == quota.Bytes:
				var err error
				if out[k], err = config.ParseBytes(text); err != nil || out[k] < leastBytes {
					p.fail(v.Line, "bytes: want at least %s, which is enough for one large batch, or %s; not %s",
						config.FormatBytes(leastBytes), noLimit, shown(text))
				}
			default:
				var err error
				if out[k], err = strconv.ParseInt(text, 10, 64); err != nil || out[k] < 1 || out[k] > mostNumber {
					p.fail(v.Line, "%s: want a whole number from 1 to %d, or %s; not %s", k, mostNumber, noLimit, shown(text))
				}
			}
		}
	}
	p.fields(n, "limits", read)
	return out
}

// mostNumber bounds the limits that are no bytes.
const mostNumber = 1_000_000_000

// Over returns the limits with those of base where the document says nothing.
func (l Limits) Over(base quota.Limits) quota.Limits {
	for k, v := range l {
		if v != 0 {
			base[k] = v
		}
	}
	return base
}

// LimitsOf returns what a principal may take: by its own limits, those for all, and those of the node, in this order.
func (s *Set) LimitsOf(principal string, node quota.Limits) quota.Limits {
	if s == nil {
		return node
	}
	return s.limits[principal].Over(s.doc.Limits.Over(node))
}

func limitText(k quota.Kind, v int64) string {
	switch {
	case v == quota.None:
		return noLimit
	case k == quota.Bytes:
		return config.FormatBytes(v)
	}
	return strconv.FormatInt(v, 10)
}

func (l Limits) node() *yaml.Node {
	n := &yaml.Node{Kind: yaml.MappingNode, Style: yaml.FlowStyle}
	for k := range quota.NumKinds {
		if l[k] != 0 {
			yamlfile.Put(n, k.String(), &yaml.Node{Kind: yaml.ScalarNode, Value: limitText(k, l[k])})
		}
	}
	return n
}

// texts has a text for each limit that the document sets.
func (l Limits) texts() (out []string) {
	for k := range quota.NumKinds {
		if l[k] != 0 {
			out = append(out, k.String()+" "+limitText(k, l[k]))
		}
	}
	return out
}
