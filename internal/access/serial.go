package access

import (
	"fmt"
	"math/big"
	"strings"
)

const (
	// maxSerialDigits is the 20 bytes that RFC 5280 allows, in hex.
	maxSerialDigits = 40
	// decimalFrom is the length from which a number without any of a to f is more likely decimal than hex: one in 3,000 random hex
	// numbers is like that. A random number of 64 bits has 17 to 20 decimal digits.
	decimalFrom = 17
)

// NormalSerial returns the serial number of a certificate in the one form that is compared: hex digits in lower case
// without leading zeros. Colons between the digits and 0x before them are left out, since openssl and browsers print
// those. It returns "" if s is no such number.
func NormalSerial(s string) string {
	s = strings.ToLower(strings.ReplaceAll(strings.TrimSpace(s), ":", ""))
	s = strings.TrimPrefix(s, "0x")
	if s == "" || len(s) > 128 || strings.Trim(s, "0123456789abcdef") != "" {
		return ""
	}
	if s = strings.TrimLeft(s, "0"); s == "" {
		return "0"
	}
	return s
}

func onlyDecimalDigits(s string) bool { return s != "" && strings.Trim(s, "0123456789") == "" }

// checkSerial refuses a text that NormalSerial takes, but that hardly names a certificate when it is read as hex. Whoever writes 0x
// before it is believed.
func checkSerial(text string) error {
	text = strings.ToLower(strings.TrimSpace(text))
	switch serial := NormalSerial(text); {
	case strings.HasPrefix(text, "0x"):
	case onlyDecimalDigits(text) && len(serial) >= decimalFrom:
		return fmt.Errorf(`%s looks decimal, but serial numbers are read as hex: write "%s" if it is decimal, or put 0x before it if it is hex`,
			shown(text), decimalAsHex(text))
	case len(serial) > maxSerialDigits:
		return fmt.Errorf("has %d hex digits, but a serial number has at most %d: is it a fingerprint? `shardctl certs show` "+
			"prints the serial number", len(serial), maxSerialDigits)
	}
	return nil
}

func decimalAsHex(digits string) string {
	n, _ := new(big.Int).SetString(digits, 10)
	return "0x" + n.Text(16)
}

// serialText returns a normal serial number in a form that checkSerial takes.
func serialText(serial string) string {
	if checkSerial(serial) != nil {
		return "0x" + serial
	}
	return serial
}
