package userfile

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestAFileWithoutAnEndIsRefused(t *testing.T) {
	if _, err := ReadText("/dev/zero"); !errors.Is(err, ErrTooLarge) || !strings.Contains(err.Error(), "/dev/zero") {
		t.Error(err)
	}
}

func TestAByteOrderMarkDecidesTheEncodingAndNoOtherByteChanges(t *testing.T) {
	for _, c := range []struct {
		file, want string
		err        error
	}{
		{"", "", nil},
		{"a\xe9\ufffd", "a\xe9\ufffd", nil},
		{"\ufeffa\xe9", "a\xe9", nil},
		{"\xff\xfea\x00\xe9\x00", "aé", nil},
		{"\xfe\xff\x00a\x00\xe9", "aé", nil},
		{"a\x00\xe9\x00", "", errNUL},
		{"\xff\xfe\x00\x00a\x00\x00\x00", "", errNUL}, // UTF-32
		{"a\nb\x00", "a\n", errNUL},
		{"\xff\xfea\x00\n\x00b", "a\n", errBadUTF16},
		{"\xff\xfe\x3d\xd8a\x00", "", errBadUTF16},
	} {
		for _, r := range []io.Reader{strings.NewReader(c.file), iotest.OneByteReader(strings.NewReader(c.file))} {
			if got, err := io.ReadAll(Text(r)); err != c.err || !strings.HasPrefix(string(got), c.want) {
				t.Errorf("%q as a stream: %q, %v", c.file, got, err)
			}
		}
		if got, err := Decode([]byte(c.file)); err != c.err || string(got) != c.want {
			t.Errorf("%q: %q, %v", c.file, got, err)
		}
	}
}
