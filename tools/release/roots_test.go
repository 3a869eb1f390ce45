package main

import (
	"crypto/x509"
	"encoding/pem"
	"os"
	"strings"
	"testing"
)

func TestTheImageTrustsThePublicCAs(t *testing.T) {
	names := map[string]bool{}
	for block, rest := pem.Decode(publicRoots()); block != nil; block, rest = pem.Decode(rest) {
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			t.Fatal(err)
		}
		names[cert.Subject.CommonName] = true
	}
	if !names["Amazon Root CA 1"] || !names["ISRG Root X1"] {
		t.Errorf("the roots of Amazon or Let's Encrypt are missing among %v", names)
	}
	if text, err := os.ReadFile("image/Dockerfile"); err != nil || !strings.Contains(string(text), "\nCOPY etc/ /etc/\n") {
		t.Errorf("the Dockerfile does not copy the roots: %v", err)
	}
}
