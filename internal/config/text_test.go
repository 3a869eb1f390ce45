package config

import (
	"encoding/binary"
	"strings"
	"testing"
	"unicode/utf16"
)

func TestASettingsFileIsReadAsPeopleSaveIt(t *testing.T) {
	const file = "log-level: debug\nlabels:\n  zone: a\n"
	var little []byte
	for _, u := range utf16.Encode([]rune(strings.ReplaceAll(file, "\n", "\r\n"))) {
		little = binary.LittleEndian.AppendUint16(little, u)
	}
	for name, text := range map[string]string{
		"plain": file, "CRLF": strings.ReplaceAll(file, "\n", "\r\n"), "mark": "\ufeff" + file, "tabs": strings.ReplaceAll(file, "  ", "\t"),
		"UTF-16": "\xff\xfe" + string(little),
	} {
		var c Config
		if err := fromYAML(Table(&c), "f", strings.NewReader(text)); err != nil || c.LogLevel != "debug" || c.Labels["zone"] != "a" {
			t.Errorf("%s: %v, %q %v", name, err, c.LogLevel, c.Labels)
		}
	}
	err := fromYAML(Table(&Config{}), "f", strings.NewReader("a: 1\nb: M\xfcller\n"))
	if err == nil || !strings.Contains(err.Error(), "line 2 has characters that are not UTF-8") {
		t.Errorf("Latin-1: %v", err)
	}
}
