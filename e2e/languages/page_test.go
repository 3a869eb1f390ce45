package languages

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

// generateStubs is what the page tells a user to pass to Python.
const generateStubs = "-m grpc_tools.protoc -I api --python_out=. --grpc_python_out=. shardd/v1/kv.proto shardd/v1/watch.proto"

// listing matches a link to a program, and the code below it.
var listing = regexp.MustCompile("(?ms)^\\[[a-z.]+\\]\\(\\.\\./examples/([a-z/.]+)\\):\n\n```(?:python|js)\n(.*?)^```$")

func TestThePageShowsTheProgramsThatAreTested(t *testing.T) {
	text, err := os.ReadFile(root + "/docs/howto/other-languages.md")
	testutil.Must(t, err)
	page := string(text)
	shown := map[string]string{}
	for _, m := range listing.FindAllStringSubmatch(page, -1) {
		shown[filepath.Join(examples, m[1])] = m[2]
	}
	if n := strings.Count(page, "```python\n") + strings.Count(page, "```js\n"); n == 0 || n != len(shown) {
		t.Errorf("the page has %d listings, of which %d follow a link to their file", n, len(shown))
	}
	for _, pattern := range []string{"python/*.py", "node/*.js"} {
		files, err := filepath.Glob(filepath.Join(examples, pattern))
		if err != nil || len(files) == 0 {
			t.Fatalf("no files match %s: %v", pattern, err)
		}
		for _, name := range files {
			code, err := os.ReadFile(name)
			testutil.Must(t, err)
			if !strings.Contains(page, "](../examples"+strings.TrimPrefix(name, examples)+")") {
				t.Errorf("the page does not link to %s", name)
			}
			if listed, ok := shown[name]; ok && listed != string(code) {
				t.Errorf("the page does not show %s as it is: copy the file to the page", name)
			}
		}
	}
	if !strings.Contains(page, generateStubs) {
		t.Errorf("the page does not generate the stubs with %q", generateStubs)
	}
}
