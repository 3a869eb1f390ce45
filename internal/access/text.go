package access

import (
	"fmt"

	"github.com/shardd/shardd/internal/config"
)

// Text returns the text of a document as the cluster keeps it, from the bytes of a file; see config.YAMLText.
func Text(file []byte) (string, error) {
	if len(file) > 2*MaxText+4 { // UTF-16 has two bytes for most characters
		return "", fmt.Errorf("%d bytes, but the limit is %d", len(file), MaxText)
	}
	s, err := config.YAMLText(file)
	if err == nil && len(s) > MaxText {
		err = fmt.Errorf("%d bytes, but the limit is %d", len(s), MaxText)
	}
	return s, err
}
