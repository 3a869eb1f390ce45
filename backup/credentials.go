package backup

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"

	"github.com/shardd/shardd/internal/userfile"
)

// The values of Access.S3Auth. Only the last two contact another host than the S3 service.
const (
	authKeys         = "keys"
	authWebIdentity  = "web-identity"
	authInstanceRole = "instance-role"
)

// roleTimeout bounds one request for the temporary keys of a role.
const roleTimeout = 5 * time.Second

// newProvider returns the one source of keys that the settings name. It never falls back to another. It contacts nobody.
func newProvider(a Access, transport *http.Transport) (credentials.Provider, error) {
	tokenFile := os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE")
	client := &http.Client{Transport: transport, Timeout: roleTimeout}
	switch a.S3Auth {
	case authWebIdentity:
		if tokenFile == "" {
			return nil, fmt.Errorf("%w: backup-s3-auth is web-identity, which needs AWS_WEB_IDENTITY_TOKEN_FILE, and at Amazon also "+
				"AWS_ROLE_ARN", ErrLocation)
		}
		return &credentials.STSWebIdentity{
			Client: client, STSEndpoint: stsEndpoint(a), RoleARN: os.Getenv("AWS_ROLE_ARN"),
			GetWebIDTokenExpiry: func() (*credentials.WebIdentityToken, error) {
				token, err := userfile.ReadText(tokenFile) // each time, because Kubernetes renews it
				return &credentials.WebIdentityToken{Token: strings.TrimSpace(string(token))}, err
			},
		}, nil
	case authInstanceRole:
		// The library would let these variables override the settings.
		if tokenFile != "" {
			return nil, fmt.Errorf("%w: AWS_WEB_IDENTITY_TOKEN_FILE is set: unset it, or set backup-s3-auth to web-identity", ErrLocation)
		}
		if a.S3AuthEndpoint != "" && os.Getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI") != "" {
			return nil, fmt.Errorf("%w: set only one of backup-s3-auth-endpoint and AWS_CONTAINER_CREDENTIALS_FULL_URI", ErrLocation)
		}
		direct := transport.Clone()
		direct.Proxy, direct.DisableKeepAlives = nil, true // a proxy would answer with the role of its own machine
		client.Transport = direct
		return &credentials.IAM{Client: client, Endpoint: strings.TrimSuffix(a.S3AuthEndpoint, "/")}, nil
	}
	return keys{a.S3CredentialsFile}, nil
}

// stsEndpoint returns the service that exchanges a web identity for keys. Other providers than Amazon serve that at the
// address of S3, and their tokens must not go to Amazon.
func stsEndpoint(a Access) string {
	if a.S3AuthEndpoint != "" {
		return a.S3AuthEndpoint
	}
	if u, err := parseEndpoint(a.S3Endpoint); err == nil {
		for _, domain := range []string{".amazonaws.com", ".amazonaws.com.cn"} {
			if strings.HasSuffix(u.Hostname(), domain) {
				return "https://sts." + cmp.Or(a.S3Region, os.Getenv("AWS_REGION"), "us-east-1") + domain
			}
		}
	}
	return a.S3Endpoint
}

// keys reads the credentials file, or else the environment, for each request. The library's own provider for that file may
// run programs.
type keys struct{ file string }

func (keys) IsExpired() bool { return true }

func (k keys) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return k.Retrieve()
}

func (k keys) Retrieve() (v credentials.Value, _ error) {
	get := os.Getenv
	missing := "set backup-s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or backup-s3-auth for a role"
	if k.file != "" {
		text, err := userfile.ReadText(k.file)
		if err != nil {
			return v, fmt.Errorf("backup-s3-credentials-file: %v", err)
		}
		profile := cmp.Or(os.Getenv("AWS_PROFILE"), "default")
		missing = fmt.Sprintf("%s must be UTF-8 text with the lines [%s], aws_access_key_id = ... and aws_secret_access_key = ...", k.file, profile)
		values := readProfile(text, profile)
		get = func(key string) string { return values[strings.ToLower(key)] }
	}
	v = credentials.Value{
		AccessKeyID: get("AWS_ACCESS_KEY_ID"), SecretAccessKey: get("AWS_SECRET_ACCESS_KEY"), SessionToken: get("AWS_SESSION_TOKEN"),
		SignerType: credentials.SignatureV4,
	}
	if v.AccessKeyID == "" || v.SecretAccessKey == "" {
		return v, fmt.Errorf("no credentials for S3: %s", missing)
	}
	return v, nil
}

// readProfile returns the values of one profile of a credentials file, by their names in lower case. It returns none if the file is
// malformed, because the parser's error quotes the line, perhaps with the secret.
func readProfile(text []byte, profile string) map[string]string {
	text = bytes.ReplaceAll(text, []byte("\r"), []byte("\n")) // the parser takes a lone CR for a part of the line
	parsed, err := ini.LoadSources(ini.LoadOptions{InsensitiveKeys: true, SpaceBeforeInlineComment: true}, text)
	if err != nil {
		return nil
	}
	if profile == "default" && !parsed.HasSection(profile) {
		profile = ini.DefaultSection // the lines before the first section
	}
	return parsed.Section(profile).KeysHash() // with Key, the profile prod.eu would inherit from prod
}

// checkedProvider marks every failure to get keys as ErrAuthentication. In particular, a missing token file must not look like
// a missing object.
type checkedProvider struct {
	credentials.Provider
	auth string
}

func (p checkedProvider) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	v, err := p.Provider.RetrieveWithCredContext(cc)
	switch {
	case err == nil && v.AccessKeyID != "":
		return v, nil
	case p.auth == authKeys:
		return v, fmt.Errorf("%w: %v", ErrAuthentication, err)
	case err == nil: // the library would send the request without a signature
		err = errors.New("the response contains no credentials")
	}
	return v, fmt.Errorf("%w: get keys by %s: %v; check the role and backup-s3-auth-endpoint", ErrAuthentication, p.auth, err)
}
