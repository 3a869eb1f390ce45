package harness

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
)

// Scrape reads the metrics of one node. A name includes its labels.
func Scrape(t testing.TB, addr string) map[string]float64 {
	t.Helper()
	out := map[string]float64{}
	for line := range strings.Lines(Get(t, "http://"+addr+"/metrics")) {
		name, value, ok := strings.Cut(strings.TrimSpace(line), " ")
		if v, err := strconv.ParseFloat(value, 64); ok && err == nil {
			out[name] = v
		}
	}
	return out
}

// Get is Fetch, except that an error fails the test.
func Get(t testing.TB, url string) string {
	t.Helper()
	body, err := Fetch(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	return body
}

// Fetch returns the body of an HTTP response, and an error unless its status is 200.
func Fetch(ctx context.Context, url string) (string, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("get %s: %s", url, resp.Status)
	}
	return string(body), err
}
