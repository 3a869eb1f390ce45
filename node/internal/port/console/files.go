package console

import (
	"embed"
	"net/http"
	"path"
)

//go:embed static
var static embed.FS

// contentTypes does not depend on the tables of the system, as package mime does.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8",
	".css":  "text/css; charset=utf-8",
	".js":   "text/javascript; charset=utf-8",
	".svg":  "image/svg+xml",
}

// fileRoutes serves the page and its files. They hold nothing of the cluster, and a browser needs them to sign in.
func fileRoutes() []Route {
	redirect := http.RedirectHandler(Path, http.StatusFound).ServeHTTP
	return []Route{
		{"GET /{$}", redirect},
		{"GET " + path.Clean(Path), redirect},
		{"GET " + Path + "{$}", func(w http.ResponseWriter, r *http.Request) { serveFile(w, r, "index.html") }},
		{"GET " + Path + "static/", func(w http.ResponseWriter, r *http.Request) { serveFile(w, r, path.Base(r.URL.Path)) }},
	}
}

func serveFile(w http.ResponseWriter, r *http.Request, name string) {
	setHeaders(w.Header())
	body, err := static.ReadFile("static/" + name)
	if err != nil {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Content-Type", contentTypes[path.Ext(name)])
	_, _ = w.Write(body) // the client has gone
}
