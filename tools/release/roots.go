package main

import (
	"encoding/pem"

	"golang.org/x/crypto/x509roots/fallback/bundle"
)

// rootsName is the file in /etc/ssl/certs in which Go looks first for the CAs of a machine.
const rootsName = "ca-certificates.crt"

// publicRoots returns Mozilla's CA roots in PEM format. They come from a pinned module, so a release does not depend on the machine
// that builds it. Roots that are trusted only with a constraint are left out, because PEM cannot express one.
func publicRoots() []byte {
	text := []byte("# The CA roots of Mozilla's NSS, under the Mozilla Public License 2.0: https://mozilla.org/MPL/2.0/\n")
	for root := range bundle.Roots() {
		if root.Constraint == nil {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return text
}
