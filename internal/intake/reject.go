package intake

import (
	"io"
	"net/http"
	"strconv"
	"time"
)

// These bound the work for the body of a rejected request.
const (
	drainBytes = 1 << 30
	drainTime  = 20 * time.Second
	drainPause = 5 * time.Second // without any bytes from the client
)

// Reject sends the whole response to an HTTP request whose body may be unread, and ends an HTTP/1 connection.
//
// Many clients send all of the body before they read. If the server closed the connection earlier, they would see only a reset,
// which does not tell them that nothing has happened. So Reject discards the rest of the body after it has sent the response.
func Reject(w http.ResponseWriter, r *http.Request, code int, response []byte) {
	control := http.NewResponseController(w) // its methods fail only if the connection is lost
	end := time.Now().Add(drainTime)
	_ = control.SetWriteDeadline(end)
	if r.ProtoMajor == 1 { // HTTP/2 ends only the stream, and the connection may carry other calls
		w.Header().Set("Connection", "close")
	}
	w.Header().Set("Content-Length", strconv.Itoa(len(response))) // a client that reads at once need not wait for the drain
	w.WriteHeader(code)
	_, _ = w.Write(response)
	if r.ContentLength == 0 || control.Flush() != nil {
		return
	}
	buf := make([]byte, 32<<10)
	for body := io.LimitReader(r.Body, drainBytes); ; {
		_ = control.SetReadDeadline(time.Now().Add(min(drainPause, time.Until(end))))
		if _, err := body.Read(buf); err != nil {
			break
		}
	}
	_ = control.SetReadDeadline(time.Now()) // the server would wait for more
}
