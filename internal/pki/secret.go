package pki

import "regexp"

var (
	// eyJ is {" in base64, and no token's first part is shorter than this.
	tokenLike = regexp.MustCompile(`(^|[^A-Za-z0-9_-])eyJ[A-Za-z0-9_-]{14,}\.`)
	keyLike   = regexp.MustCompile(`-----BEGIN [A-Z0-9 ]*PRIVATE KEY`)
)

// IsSecret reports whether a text holds a token or a private key. Where a name or a path is wanted, such a text is refused and
// not repeated: what a command is called with ends up in logs, in the shell's history and in front of everybody on the machine.
func IsSecret(text string) bool {
	return keyLike.MatchString(text) || tokenLike.MatchString(text)
}

var secrets = regexp.MustCompile(`(?s)-----BEGIN [A-Z0-9 ]*PRIVATE KEY.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY-----|$)|` +
	`\beyJ[A-Za-z0-9_-]{14,}(?:\.[A-Za-z0-9_-]*)+`)

// urlPassword allows slashes in the password, since the secret keys of S3 have them.
var urlPassword = regexp.MustCompile(`(://[^\s/:@]*:)\S+@`)

// Redact takes tokens, private keys and the passwords of URLs out of a text that people or logs will see.
func Redact(text string) string {
	return urlPassword.ReplaceAllString(secrets.ReplaceAllLiteralString(text, "(secret)"), "${1}(secret)@")
}

// unnamed stands for the name of a file in errors, where that is a secret itself.
const unnamed = "(not repeated here)"

// CheckFileName refuses a secret that is given in place of the name of the file that holds it.
func CheckFileName(name string) error {
	if !IsSecret(name) {
		return nil
	}
	return &FileError{File: unnamed, Cause: "is a token or a private key, but a file name is expected",
		Remedy: "create a new secret, since others may have seen this one; save it in a file that only you can read, and pass " +
			"the file's name"}
}
