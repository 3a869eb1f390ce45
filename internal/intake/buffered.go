package intake

import (
	"bytes"
	"cmp"
	"net/http"
)

// Buffered sends the response only after the handler has ended, so that a slow client cannot hold what the handler holds.
func Buffered(h http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		k := &bufferedResponse{header: w.Header()}
		h.ServeHTTP(k, r)
		if k.code != 0 {
			w.WriteHeader(k.code)
		}
		_, _ = w.Write(k.body.Bytes()) // fails only if the client has gone
	})
}

type bufferedResponse struct {
	header http.Header
	code   int
	body   bytes.Buffer
}

func (k *bufferedResponse) Header() http.Header         { return k.header }
func (k *bufferedResponse) Write(b []byte) (int, error) { return k.body.Write(b) }
func (k *bufferedResponse) WriteHeader(code int) {
	k.code = cmp.Or(k.code, code)
}
