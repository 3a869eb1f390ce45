package backup

import (
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/shardd/shardd/internal/test/s3test"
)

// withoutAWSVariables keeps the machine's own credentials and addresses out of a test.
func withoutAWSVariables(t *testing.T) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
}

// s3InMemory returns an S3 service and the settings that reach it without a network.
func s3InMemory(t *testing.T) (*s3test.Server, Access) {
	withoutAWSVariables(t)
	server, a := new(s3test.Server), Access{S3Endpoint: "http://s3.test", S3CredentialsFile: filepath.Join(t.TempDir(), "keys")}
	s3test.WriteKeys(t, a.S3CredentialsFile, "FIRST")
	return server, WithS3Transport(a, server)
}

func openS3(t *testing.T, a Access) Storage {
	s := must(Open("s3://"+s3test.Bucket+"/prod", a))
	t.Cleanup(func() { s.Close() })
	return s
}

// TestAWrongResponseCostsNoBackup gives each request of a search for garbage and for the newest backup a wrong response in turn.
func TestAWrongResponseCostsNoBackup(t *testing.T) {
	page := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<html><body>Welcome</body></html>") }
	for name, c := range map[string]struct {
		respond http.HandlerFunc
		times   int
	}{
		"404 of a proxy":            {http.NotFound, 1},
		"404 of a proxy for long":   {http.NotFound, 12},
		"empty 404 for long":        {func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNotFound) }, 12},
		"page of a proxy for long":  {page, 12},
		"NoSuchKey":                 {func(w http.ResponseWriter, _ *http.Request) { s3test.Error(w, http.StatusNotFound, "NoSuchKey") }, 1},
		"listing that has no entry": {func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<ListBucketResult/>") }, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			server, a := s3InMemory(t)
			s, ctx := openS3(t, a), t.Context()
			first, second := sample()
			old := first.backUp(t, s, 1, 4, nil)
			newest := second.backUp(t, s, 2, 4, filesOf(t, s, old))
			dropped := first.backUp(t, s, 3, 4, nil)
			check(DeleteManifest(ctx, s, dropped.ID))
			want := must(garbageOf(ctx, s, "c", "", dropped.ID))
			for at, requests := 0, 1; at < requests; at++ {
				requests = 0
				server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
					wrong := requests >= at && requests < at+c.times
					if requests++; wrong {
						c.respond(w, r)
					}
					return wrong
				})
				if garbage, err := garbageOf(ctx, s, "c", "", dropped.ID); err == nil && !slices.Equal(garbage, want) {
					t.Errorf("%s at request %d: the garbage is %v, want %v", name, at, garbage, want)
				}
				if m, err := ReadManifest(ctx, s, ""); errors.Is(err, fs.ErrNotExist) || err == nil && m.ID != newest.ID {
					t.Errorf("%s at request %d: the newest backup is %v, %v", name, at, m, err)
				}
				if present, err := Present(ctx, s, newest.Shards); err == nil && len(present) != len(newest.Shards) {
					t.Errorf("%s at request %d: files are missed", name, at)
				}
			}
		})
	}
}

// TestAnOutageThatLooksEmptyCostsNoBackup makes the storage say that nothing exists, in valid responses of S3. The outage begins
// at each request in turn. Listings have one folder on a page, so it also begins between pages.
func TestAnOutageThatLooksEmptyCostsNoBackup(t *testing.T) {
	server, a := s3InMemory(t)
	s, ctx := openS3(t, a), t.Context()
	rows, _ := sample()
	dropped := rows.backUp(t, s, 1, 4, nil)
	older := rows.backUp(t, s, 2, 4, nil)
	newest := rows.backUp(t, s, 3, 4, filesOf(t, s, dropped))
	check(DeleteManifest(ctx, s, dropped.ID))
	ids := []string{dropped.ID, older.ID, newest.ID}
	searches := map[string]func() error{
		"garbage": func() error {
			if garbage, _ := garbageOf(ctx, s, "c", "", newest.ID); len(garbage) > 0 {
				return fmt.Errorf("%v would be deleted", garbage)
			}
			return nil
		},
		"newest": func() error {
			if m, err := ReadManifest(ctx, s, ""); err == nil && m.ID != newest.ID {
				return fmt.Errorf("%s is chosen", m.ID)
			}
			return nil
		},
	}
	for name, search := range searches {
		for _, emptyListing := range []bool{false, true} {
			for _, length := range []int{2, 3, 8} {
				for at, requests := 0, 1; at < requests; at++ {
					requests = 0
					server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
						query, down := r.URL.Query(), requests >= at && requests < at+length
						switch requests++; {
						case down && emptyListing && query.Has("list-type"):
							fmt.Fprint(w, "<ListBucketResult/>")
						case down:
							s3test.Error(w, http.StatusNotFound, "NoSuchKey")
						case query.Get("prefix") == "prod/":
							page := len(query.Get("continuation-token"))
							fmt.Fprintf(w, "<ListBucketResult><IsTruncated>%t</IsTruncated><NextContinuationToken>%s</NextContinuationToken>"+
								"<CommonPrefixes><Prefix>prod/%s/</Prefix></CommonPrefixes></ListBucketResult>",
								page+1 < len(ids), strings.Repeat("x", page+1), ids[page])
						default:
							return false
						}
						return true
					})
					if err := search(); err != nil {
						t.Errorf("%s, %d wrong responses from request %d on, empty listings %t: %v", name, length, at, emptyListing, err)
					}
				}
			}
		}
	}
}

func TestAnEmptyFolderIsNoOutage(t *testing.T) {
	dir := t.TempDir()
	check(os.Mkdir(filepath.Join(dir, NewID(time.Unix(1, 0))), 0o700)) // as after a crash before the first file
	if list, err := List(t.Context(), openDir(t, dir)); err != nil || len(list) > 0 {
		t.Errorf("%v, %v", list, err)
	}
}

func TestAListedManifestThatCannotBeReadIsNotPassedOver(t *testing.T) {
	server, a := s3InMemory(t)
	s := openS3(t, a)
	rows, _ := sample()
	m := rows.backUp(t, s, 1, 4, nil)
	server.SetHook(func(w http.ResponseWriter, _ *http.Request, key string) bool {
		cached := strings.HasSuffix(key, manifestName)
		if cached {
			s3test.Error(w, http.StatusNotFound, "NoSuchKey")
		}
		return cached
	})
	if garbage, err := garbageOf(t.Context(), s, "c", "", m.ID); err == nil || errors.Is(err, fs.ErrNotExist) {
		t.Errorf("garbage %v, %v", garbage, err)
	}
}

func TestAProxyMayReplaceEvery404WithItsOwnPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, a := s3InMemory(t)
		written := map[string]bool{}
		server.SetHook(func(w http.ResponseWriter, r *http.Request, key string) bool {
			written[key] = written[key] || r.Method == http.MethodPut
			missing := key != "" && !written[key]
			if missing {
				http.NotFound(w, r)
			}
			return missing
		})
		s := openS3(t, a)
		rows, _ := sample()
		rows.expectIn(t, s, rows.backUp(t, s, 1, 4, nil).ID)
	})
}

func TestABucketMayBelongToATenant(t *testing.T) {
	_, a := s3InMemory(t)
	check(must(Open("s3://tenant:bucket/prod", a)).Close())
}

func TestAMalformedEndpointStopsOnlyBackupsToS3(t *testing.T) {
	for _, endpoint := range []string{"s3.test:9000", "http://s3.test/bucket", "https://id:SECRET@s3.test"} {
		a := Access{S3Endpoint: endpoint}
		if err := CheckAccess(a); err != nil {
			t.Errorf("%s stops a node: %v", endpoint, err)
		}
		if _, err := Open("s3://bucket", a); !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), "https://HOST") ||
			strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%s: %v", endpoint, err)
		}
	}
}

func TestTheResponsesOfOtherProviders(t *testing.T) {
	retry := errors.New("worth a retry")
	synctest.Test(t, func(t *testing.T) {
		server, a := s3InMemory(t)
		s := openS3(t, a)
		for _, c := range []struct {
			method string
			status int
			code   string
			want   error
		}{
			{"PUT", 201, "", nil}, {"PUT", 204, "", nil}, {"DELETE", 200, "", nil}, {"DELETE", 404, "NoSuchKey", nil},
			{"PUT", 401, "Unauthorized", ErrAuthentication}, {"PUT", 400, "ExpiredToken", ErrAuthentication},
			{"PUT", 403, "RequestTimeTooSkewed", ErrAuthentication}, {"PUT", 403, "AccessDenied", ErrLocation},
			{"PUT", 400, "InvalidRequest", ErrLocation}, {"PUT", 400, "AuthorizationHeaderMalformed", ErrLocation},
			{"PUT", 301, "PermanentRedirect", ErrLocation}, {"PUT", 413, "", ErrLocation}, {"PUT", 501, "NotImplemented", ErrLocation},
			{"PUT", 403, "QuotaExceeded", syscall.ENOSPC}, {"PUT", 507, "XMinioStorageFull", syscall.ENOSPC},
			{"PUT", 400, "RequestTimeout", retry}, {"PUT", 400, "BadDigest", retry}, {"PUT", 409, "OperationAborted", retry},
			{"PUT", 429, "", retry}, {"PUT", 503, "SlowDown", retry}, {"PUT", 404, "", retry}, {"DELETE", 404, "", retry},
		} {
			server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
				if r.Method == c.method && c.code == "" {
					w.WriteHeader(c.status)
				} else if r.Method == c.method {
					s3test.Error(w, c.status, c.code)
				}
				return r.Method == c.method
			})
			err := errors.Join(s.Put(t.Context(), "a", []byte("data")), s.Delete(t.Context(), "a"))
			var got error
			for _, kind := range []error{retry, fs.ErrNotExist, syscall.ENOSPC, ErrLocation, ErrAuthentication} {
				if err != nil && kind == retry || errors.Is(err, kind) {
					got = kind
				}
			}
			if got != c.want {
				t.Errorf("%+v: %v", c, err)
			}
		}
	})
}

func TestKeysAreRotatedWhileALocationIsOpen(t *testing.T) {
	server, a := s3InMemory(t)
	s := openS3(t, a)
	check(s.Put(t.Context(), "a", nil))
	server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
		if s3test.SignedBy(r, "SECOND") {
			return false
		}
		s3test.WriteKeys(t, a.S3CredentialsFile, "SECOND") // while the request is in flight
		s3test.Error(w, http.StatusForbidden, "InvalidAccessKeyId")
		return true
	})
	check(s.Put(t.Context(), "b", nil))
	check(os.Remove(a.S3CredentialsFile))
	if _, err := s.Get(t.Context(), "b"); !errors.Is(err, ErrAuthentication) || errors.Is(err, fs.ErrNotExist) {
		t.Errorf("without the file: %v", err)
	}
}

func TestAddressingStyles(t *testing.T) {
	for style, want := range map[string]string{"": "s3.test/backups/prod/a", "path": "s3.test/backups/prod/a", "virtual": "backups.s3.test/prod/a"} {
		server, a := s3InMemory(t)
		a.S3Addressing = style
		var got string
		server.SetHook(func(_ http.ResponseWriter, r *http.Request, _ string) bool {
			got = r.URL.Host + r.URL.Path
			return false
		})
		if check(openS3(t, a).Put(t.Context(), "a", nil)); got != want {
			t.Errorf("%q: the request goes to %s, want %s", style, got, want)
		}
	}
}

// This test uses TCP on loopback, because it needs a TLS handshake.
func TestAPrivateCA(t *testing.T) {
	handler, a := s3InMemory(t)
	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	a.S3Endpoint, a.s3Transport = server.URL, nil
	if err := openS3(t, a).Put(t.Context(), "a", nil); !errors.Is(err, ErrLocation) || !strings.Contains(err.Error(), "backup-s3-ca") {
		t.Errorf("without the CA: %v", err)
	}
	file := filepath.Join(t.TempDir(), "ca.pem")
	check(os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	named := a
	named.S3CAFile = file
	check(openS3(t, named).Put(t.Context(), "a", nil))
	t.Setenv("AWS_CA_BUNDLE", file)
	check(openS3(t, a).Put(t.Context(), "a", nil))
}

// roleService is a token service and a metadata service on loopback. It gives out the keys ROLE1, ROLE2 and so on.
func roleService(t *testing.T) (url string, issued *atomic.Int32) {
	issued = new(atomic.Int32)
	expires := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.PostFormValue("WebIdentityToken") == "jwt" && r.PostFormValue("RoleArn") == "arn":
			fmt.Fprintf(w, `<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">`+
				"<AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>ROLE%d</AccessKeyId><SecretAccessKey>SECRET</SecretAccessKey>"+
				"<SessionToken>session</SessionToken><Expiration>%s</Expiration></Credentials></AssumeRoleWithWebIdentityResult>"+
				"</AssumeRoleWithWebIdentityResponse>", issued.Add(1), expires)
		case r.Method == http.MethodPut && r.URL.Path == "/latest/api/token":
			fmt.Fprint(w, "v2")
		case r.Header.Get("X-aws-ec2-metadata-token") != "v2":
			w.WriteHeader(http.StatusUnauthorized)
		case strings.HasSuffix(r.URL.Path, "/security-credentials/"):
			fmt.Fprint(w, "role")
		default:
			fmt.Fprintf(w, `{"Code":"Success","AccessKeyId":"ROLE%d","SecretAccessKey":"SECRET","Token":"session","Expiration":%q}`, issued.Add(1), expires)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL, issued
}

func setWebIdentity(t *testing.T) (tokenFile string) {
	tokenFile = filepath.Join(t.TempDir(), "token")
	check(os.WriteFile(tokenFile, []byte("jwt\n"), 0o600))
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", tokenFile)
	t.Setenv("AWS_ROLE_ARN", "arn")
	return tokenFile
}

// A test of a role must always set S3AuthEndpoint, or it would contact the real metadata service.
func TestRolesGiveKeysAndRenewThem(t *testing.T) {
	for _, auth := range []string{authInstanceRole, authWebIdentity} {
		server, a := s3InMemory(t)
		endpoint, issued := roleService(t)
		a.S3Auth, a.S3AuthEndpoint, a.S3CredentialsFile = auth, endpoint, ""
		var tokenFile string
		if auth == authWebIdentity {
			tokenFile = setWebIdentity(t)
		}
		s := openS3(t, a)
		for n := int32(1); n <= 2; n++ {
			server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
				good := s3test.SignedBy(r, fmt.Sprint("ROLE", n)) && r.Header.Get("X-Amz-Security-Token") == "session"
				if !good {
					s3test.Error(w, http.StatusForbidden, "InvalidAccessKeyId")
				}
				return !good
			})
			if err := errors.Join(s.Put(t.Context(), "a", nil), s.Put(t.Context(), "b", nil)); err != nil || issued.Load() != n {
				t.Errorf("%s: %d keys were issued, want %d: %v", auth, issued.Load(), n, err)
			}
		}
		if tokenFile != "" {
			check(os.Remove(tokenFile))
			if _, err := openS3(t, a).Get(t.Context(), "a"); !errors.Is(err, ErrAuthentication) || errors.Is(err, fs.ErrNotExist) {
				t.Errorf("without the token: %v", err)
			}
		}
	}
}

// This test only looks at what would be used. It sends no request.
func TestNoRoleIsTriedByDefault(t *testing.T) {
	withoutAWSVariables(t)
	setWebIdentity(t)
	for _, auth := range []string{"", authKeys} {
		if p, ok := must(newProvider(Access{S3Auth: auth}, nil)).(keys); !ok {
			t.Errorf("%q uses a role", auth)
		} else if _, err := p.Retrieve(); err == nil || !strings.Contains(err.Error(), "backup-s3-auth") {
			t.Errorf("%q without keys: %v", auth, err)
		}
	}
	for s3, want := range map[string]string{
		"https://s3.test:9000": "https://s3.test:9000", "https://s3.eu-west-1.amazonaws.com": "https://sts.eu-west-1.amazonaws.com",
	} {
		if got := stsEndpoint(Access{S3Endpoint: s3, S3Region: "eu-west-1"}); got != want {
			t.Errorf("the token for %s would go to %s", s3, got)
		}
	}
}

func TestAWrongFileInThePlaceOfKeysOrACAIsRefused(t *testing.T) {
	_, a := s3InMemory(t)
	keys, ca := a, a
	keys.S3CredentialsFile, ca.S3CAFile = "/dev/zero", "/dev/zero"
	for _, a := range []Access{keys, ca} {
		s, err := Open("s3://bucket", a)
		if err == nil {
			err = errors.Join(s.Put(t.Context(), "a", nil), s.Close())
		}
		if err == nil || !strings.Contains(err.Error(), "too large") {
			t.Errorf("%+v: %v", a, err)
		}
	}
}

func TestACredentialsFileMayHaveAnyLineEnds(t *testing.T) {
	for _, end := range []string{"\n", "\r\n", "\r"} {
		file := filepath.Join(t.TempDir(), "credentials")
		lines := []string{"# for backups", "[default]", "aws_access_key_id = ID", "aws_secret_access_key = secret", ""}
		check(os.WriteFile(file, []byte(strings.Join(lines, end)), 0o600))
		t.Setenv("AWS_PROFILE", "")
		if v, err := (keys{file}).Retrieve(); err != nil || v.AccessKeyID != "ID" || v.SecretAccessKey != "secret" {
			t.Errorf("%q: %+v, %v", end, v, err)
		}
	}
}

func TestProfilesWithSimilarNamesStayApart(t *testing.T) {
	file := filepath.Join(t.TempDir(), "credentials")
	check(os.WriteFile(file, []byte(`AWS_ACCESS_KEY_ID = top
AWS_SECRET_ACCESS_KEY = 0
[prod]
aws_access_key_id = lower
aws_secret_access_key = 1
aws_session_token = token
[PROD]
aws_access_key_id = upper
aws_secret_access_key = 2
[prod.eu]
aws_access_key_id = eu
aws_secret_access_key = 3
`), 0o600))
	for profile, want := range map[string]string{"": "top/0/", "prod": "lower/1/token", "PROD": "upper/2/", "prod.eu": "eu/3/", "Prod": "//"} {
		t.Setenv("AWS_PROFILE", profile)
		v, err := keys{file}.Retrieve()
		if got := v.AccessKeyID + "/" + v.SecretAccessKey + "/" + v.SessionToken; got != want || (err != nil) != (profile == "Prod") {
			t.Errorf("[%s]: got %s and %v, want %s", profile, got, err, want)
		}
	}
}

// The test uses the real clock, because it uses TCP.
func TestAProxyThatRefusesIsNamed(t *testing.T) {
	withoutAWSVariables(t)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusForbidden) }))
	defer proxy.Close()
	transport, err := newTransport(Access{})
	if err != nil {
		t.Fatal(err)
	}
	transport.Proxy = http.ProxyURL(&url.URL{Scheme: "http", Host: proxy.Listener.Addr().String(), User: url.UserPassword("me", "SECRET")})
	_, err = transport.RoundTrip(httptest.NewRequest(http.MethodGet, "https://s3.test/bucket", nil))
	if want := "the proxy " + proxy.Listener.Addr().String() + " from HTTPS_PROXY refuses"; !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want %q", err, want)
	}
}

// Rule H10.
func TestAWriteLosesItsConditionOnlyIfTheServiceHasNone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, access := s3InMemory(t)
		s := openS3(t, access)
		for i, c := range []struct {
			status  int
			code    string
			dropped bool
		}{
			{501, "NotImplemented", true}, {400, "NotImplemented", true}, {400, "UnsupportedHeader", true}, {404, "NoSuchKey", true},
			{400, "IncompleteBody", false}, {400, "BadDigest", false}, {400, "InvalidRequest", false}, {404, "NoSuchBucket", false},
		} {
			server.SetHook(func(w http.ResponseWriter, r *http.Request, _ string) bool {
				isConditional := r.Header.Get("If-None-Match") != ""
				if isConditional {
					s3test.Error(w, c.status, c.code)
				}
				return isConditional
			})
			err := s.Put(t.Context(), Timeline(1).roundName(uint64(i+1)), []byte("index"))
			if (err == nil) != c.dropped {
				t.Errorf("%+v: %v", c, err)
			}
		}
	})
}

// Rule H10.
func TestOnlyAFileSystemWithoutLinksGetsARename(t *testing.T) {
	for errno, want := range map[syscall.Errno]bool{
		syscall.EPERM: true, syscall.ENOTSUP: true, syscall.ENOSYS: true,
		syscall.EEXIST: false, syscall.EIO: false, syscall.ESTALE: false, syscall.ENOSPC: false,
	} {
		if got := lacksLinks(&os.LinkError{Op: "link", Err: errno}); got != want {
			t.Errorf("%v: %t", errno, got)
		}
	}
}
