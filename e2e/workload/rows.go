package workload

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/shardd/shardd/client"
)

// Rows is a copy of a cluster's rows, such as a restore point: values by their keys. It has no rows that expire.
type Rows map[string]string

// ReadRows scans a range.
func ReadRows(ctx context.Context, r *client.Range) (Rows, error) {
	rows := Rows{}
	for row, err := range r.Scan(ctx, client.WithExpiry()) {
		if err != nil {
			return nil, err
		} else if row.Expires.IsZero() {
			rows[string(row.Key)] = string(row.Value)
		}
	}
	return rows, nil
}

// Compare returns the first difference from want as an error.
func (r Rows) Compare(want Rows) error {
	if maps.Equal(r, want) {
		return nil
	}
	keys := slices.AppendSeq(slices.Collect(maps.Keys(r)), maps.Keys(want))
	slices.Sort(keys)
	keys = slices.DeleteFunc(slices.Compact(keys), func(key string) bool { return r.describe(key) == want.describe(key) && r[key] == want[key] })
	return fmt.Errorf("%d rows differ: %q is %s, want %s", len(keys), keys[0], r.describe(keys[0]), want.describe(keys[0]))
}

func (r Rows) describe(key string) string {
	if value, ok := r[key]; ok {
		return fmt.Sprintf("%.40q", value)
	}
	return "missing"
}

// CheckTransactions fails unless the bank balances, and each append-only list begins with what it had in an earlier copy.
func (r Rows) CheckTransactions(earlier Rows) error {
	var balances []int
	for _, key := range accountKeys() {
		balance, _ := strconv.Atoi(r[string(key)]) // an account without a row has nothing
		balances = append(balances, balance)
	}
	for key, old := range earlier {
		if strings.Contains(key, listInfix) && r[key] != old && !strings.HasPrefix(r[key], strings.TrimSuffix(old, "]")+",") {
			return fmt.Errorf("the list %s is %q, but was %q before", key, r[key], old)
		}
	}
	return checkTotal(balances)
}
