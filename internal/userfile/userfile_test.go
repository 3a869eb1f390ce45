package userfile

import (
	"errors"
	"io"
	"strings"
	"testing"
)

func TestAFileWithoutAnEndIsRefused(t *testing.T) {
	if _, err := ReadText("/dev/zero"); !errors.Is(err, ErrTooLarge) || !strings.Contains(err.Error(), "/dev/zero") {
		t.Error(err)
	}
}

func TestTextDecodesUTF16AndChangesNoOtherByte(t *testing.T) {
	for file, want := range map[string]string{
		"":                      "",
		"a\xe9":                 "a\xe9",
		"\ufeffa\xe9":           "a\xe9",
		"\xff\xfea\x00\xe9\x00": "aé",
		"\xfe\xff\x00a\x00\xe9": "aé",
		"a\x00\xe9\x00":         "aé",
		"\x00a\x00\xe9":         "aé",
		"\x00\x00\x00\x00":      "\x00\x00\x00\x00",
	} {
		if got, err := io.ReadAll(Text(strings.NewReader(file))); err != nil || string(got) != want {
			t.Errorf("%q: %q, %v", file, got, err)
		}
	}
}
