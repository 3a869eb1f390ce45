package etcd

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/shardd/shardd/internal/cli"
	"github.com/shardd/shardd/internal/ctxutil"
	pb "github.com/shardd/shardd/internal/etcd/protocol"
	"github.com/shardd/shardd/internal/userfile"
)

const (
	maxResponseBytes = 64 << 20
	// leaseCalls is how many leases are asked about or granted at the same time.
	leaseCalls = 32
	// firstPause is the pause before a failed call is first repeated.
	firstPause = 20 * time.Millisecond
	// pingAfter is the silence after which a connection with a call is tested. etcd closes one that is tested more often than every 5 s.
	pingAfter = 20 * time.Second
)

// ErrUnavailable matches the errors of calls that may succeed later, because no member could serve them.
var ErrUnavailable = errors.New("etcd is unavailable")

type unavailableError struct{ error }

func (unavailableError) Is(target error) bool { return target == ErrUnavailable }

// Config says how to reach an etcd cluster.
type Config struct {
	URLs           []string // of members, http://HOST:PORT or https://HOST:PORT
	CA, Cert, Key  string   // PEM files; without CA, those of the system count
	User, Password string
	// Timeout bounds one attempt of a call. Once the cluster has answered, a call is repeated for three times as long.
	Timeout time.Duration
	// Dial replaces TCP and the proxy of the environment, if it is set.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
}

// Client calls one member of an etcd cluster, and the next when that one fails.
type Client struct {
	cfg     Config
	tls     *tls.Config
	conns   []*grpc.ClientConn
	current atomic.Int64           // index in conns
	cluster atomic.Uint64          // the id in the first response
	token   atomic.Pointer[string] // nil: not logged in
	// silences counts the watches that have timed out since the last changes arrived.
	silences atomic.Int64
}

// NewClient checks the configuration and connects to nothing yet. The caller closes it.
func NewClient(cfg Config) (*Client, error) {
	secure, err := cfg.tls()
	if err != nil {
		return nil, err
	}
	c := &Client{cfg: cfg, tls: secure}
	for _, address := range cfg.URLs {
		conn, err := cfg.dial(address, secure)
		if err != nil {
			c.Close()
			return nil, err
		}
		c.conns = append(c.conns, conn)
	}
	return c, nil
}

func (cfg *Config) dial(address string, secure *tls.Config) (*grpc.ClientConn, error) {
	creds := insecure.NewCredentials()
	u, err := url.Parse(strings.TrimSpace(address))
	switch {
	case strings.Contains(strings.Join(cfg.URLs, ""), "@"): // not repeated, since errors end up in logs
		return nil, cli.Usagef("a URL of etcd takes no user or password: use --etcd-user and --etcd-password-file")
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || u.Port() == "" || len(u.Path) > 1:
		return nil, cli.Usagef("%q is not a URL of etcd: want http://HOST:PORT or https://HOST:PORT", address)
	case u.Scheme == "https":
		creds = credentials.NewTLS(secure)
	case cfg.CA != "" || cfg.Cert != "":
		return nil, cli.Usagef("%s would not use the certificates: write https://%s", address, u.Host)
	}
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = reconnect.BaseDelay
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(creds), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponseBytes)),
		// Changes that wait in this window are safe from a compaction, unlike those that etcd could not send yet.
		grpc.WithStaticStreamWindowSize(maxResponseBytes), grpc.WithStaticConnWindowSize(maxResponseBytes),
		// With gRPC's defaults, a long outage would be followed by two more minutes without a connection, and a dead one would be kept.
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 2 * cfg.Timeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingAfter, Timeout: max(pingAfter, cfg.Timeout)}),
	}
	if cfg.Dial != nil {
		options = append(options, grpc.WithContextDialer(cfg.Dial))
	}
	return grpc.NewClient("passthrough:///"+u.Host, options...)
}

func (cfg *Config) tls() (*tls.Config, error) {
	secure := &tls.Config{MinVersion: tls.VersionTLS12}
	if cfg.CA != "" {
		pem, err := userfile.ReadText(cfg.CA)
		if err != nil {
			return nil, cli.Usagef("--etcd-cacert: %w", err)
		}
		if secure.RootCAs = x509.NewCertPool(); !secure.RootCAs.AppendCertsFromPEM(pem) {
			return nil, cli.Usagef("--etcd-cacert %s has no certificate in PEM", cfg.CA)
		}
	}
	if cfg.Cert != "" {
		first, err := loadKeyPair(cfg.Cert, cfg.Key)
		if err != nil {
			return nil, cli.Usagef("--etcd-cert and --etcd-key: %w", err)
		}
		// The files may be renewed while an import follows etcd. They may also be pipes, which can be read only once.
		secure.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			if isFile(cfg.Cert) && isFile(cfg.Key) {
				if renewed, err := loadKeyPair(cfg.Cert, cfg.Key); err == nil {
					return &renewed, nil
				}
			}
			return &first, nil
		}
	}
	return secure, nil
}

func isFile(name string) bool {
	info, err := os.Stat(name)
	return err == nil && info.Mode().IsRegular()
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, err := userfile.ReadText(certFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := userfile.ReadText(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}

// Close ends the connections.
func (c *Client) Close() {
	for _, conn := range c.conns {
		_ = conn.Close() // fails only the second time
	}
}

type response interface{ GetHeader() *pb.ResponseHeader }

// call makes a request that may be repeated. Until the cluster has answered once, each member gets one attempt, so that a wrong
// address fails quickly.
func (c *Client) call(ctx context.Context, method string, req any, resp response) error {
	pauses := ctxutil.Backoff{First: firstPause, Most: time.Second}
	end := c.retryDeadline()
	for attempts := 1; ; attempts++ {
		at := c.current.Load()
		err := c.attempt(ctx, c.conns[at], method, req, resp)
		switch {
		case err == nil:
			return c.checkCluster(resp)
		case errors.Is(err, pb.ErrTooManyRequests):
		case isStaleLogin(err.Error()):
			c.token.Store(nil)
		case errors.Is(err, pb.ErrUserEmpty) && c.cfg.User != "": // authentication was enabled after the login
			c.token.Store(nil)
		case gotNoResponse(err) && (c.cluster.Load() != 0 || attempts < len(c.conns)):
			c.current.CompareAndSwap(at, (at+1)%int64(len(c.conns)))
		default:
			return cmp.Or(ctx.Err(), err)
		}
		pause := pauses.Next()
		if pause > time.Until(end) || !ctxutil.Sleep(ctx, pause) {
			return cmp.Or(ctx.Err(), err)
		}
	}
}

// retryDeadline returns the time until which a call that begins now is repeated.
func (c *Client) retryDeadline() time.Time {
	return time.Now().Add(time.Duration(max(3, len(c.conns))) * c.cfg.Timeout)
}

// withToken adds the token of the last login to a context.
func (c *Client) withToken(ctx context.Context) context.Context {
	if token := c.token.Load(); token != nil && *token != "" {
		return metadata.AppendToOutgoingContext(ctx, pb.TokenKey, *token)
	}
	return ctx
}

// checkCluster fails if a response is from another cluster than the first one was.
func (c *Client) checkCluster(resp response) error {
	if id := resp.GetHeader().GetClusterId(); !c.cluster.CompareAndSwap(0, id) && id != c.cluster.Load() {
		return cli.Usagef("the responses of %s come from different etcd clusters, or etcd was restored from a snapshot",
			strings.Join(c.cfg.URLs, ", "))
	}
	return nil
}

// gotNoResponse reports whether another member may serve a call that has failed.
func gotNoResponse(err error) bool {
	return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded || isFromLearner(err)
}

// isFromLearner goes by the text, because the code differs between releases.
func isFromLearner(err error) bool {
	return status.Convert(err).Message() == "etcdserver: rpc not supported for learner"
}

// isStaleLogin reports whether the text of an error asks for a new login. Watches and etcd 3.4 have only the text.
func isStaleLogin(text string) bool {
	return strings.Contains(text, pb.Text(pb.ErrInvalidAuthToken)) || strings.Contains(text, pb.Text(pb.ErrAuthOldRevision)) ||
		strings.Contains(text, "revision in header is old")
}

// mayPass reports whether the status of a call may be that of a member or a proxy that is stopping or overloaded.
func mayPass(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.Internal, codes.Unknown:
		return true
	}
	return gotNoResponse(err) || errors.Is(err, pb.ErrTooManyRequests) || isStaleLogin(err.Error())
}

func (c *Client) attempt(ctx context.Context, conn *grpc.ClientConn, method string, req, resp any) error {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Timeout)
	defer cancel()
	token := c.token.Load()
	if token == nil && c.cfg.User != "" {
		login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: c.cfg.User, Password: c.cfg.Password})
		if err != nil && !errors.Is(err, pb.ErrAuthNotEnabled) {
			return err
		}
		token = new(login.GetToken())
		c.token.Store(token)
	}
	if token != nil && *token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, pb.TokenKey, *token)
	}
	return conn.Invoke(ctx, method, req, resp)
}

// passwordAdvice says what to do about a password that etcd has refused.
func passwordAdvice(password string) string {
	switch {
	case strings.ContainsAny(password, "\r\n"):
		return "The password has more than one line. Remove everything else from its file or variable."
	case password != strings.TrimSpace(password):
		return "The password begins or ends with white space. Remove that, unless it is a part of the password."
	}
	return "Check the name in --etcd-user, and that user's password."
}

// explain gives an error of gRPC its exit code and remedy.
func (c *Client) explain(err error) error {
	st, ok := status.FromError(err)
	if err == nil || !ok {
		return err
	}
	code, next, text := cli.ExitFailed, "", strings.TrimPrefix(st.Message(), "etcdserver: ")
	text = strings.NewReplacer(`connection error: desc = `, "", "transport: ", "", "Error while dialing: ", "", `"`, "").Replace(text)
	switch {
	case errors.Is(err, pb.ErrAuthFailed) && c.cfg.User != "":
		code, next = cli.ExitDenied, passwordAdvice(c.cfg.Password)
	case errors.Is(err, pb.ErrUserEmpty), errors.Is(err, pb.ErrAuthFailed):
		code, next = cli.ExitDenied, "Log in with --etcd-user and --etcd-password-file."
	case st.Code() == codes.PermissionDenied:
		code, next = cli.ExitDenied, "--etcd-user needs a role for all keys with the prefix: `etcdctl role get ROLE` shows its keys."
	case errors.Is(err, pb.ErrNoSpace):
		next = "Raise etcd's --quota-backend-bytes, then run `etcdctl alarm disarm`."
	case errors.Is(err, pb.ErrFutureRev):
		code, next = cli.ExitUsage, "Resume with the same etcd cluster that the import started with."
	case isFromLearner(err):
		code, next = cli.ExitUnreachable, "Name a voting member too: `etcdctl member list` shows which are learners."
	case st.Code() == codes.Unimplemented:
		code, next = cli.ExitUnreachable, "That address is not the client port of an etcd 3 server."
	case strings.Contains(text, "x509:"):
		code, next = cli.ExitUnreachable,
			"Set --etcd-cacert to the CA of etcd's certificate. The certificate must be valid for the host in the URL."
	case strings.Contains(text, "connection refused"):
		code, next = cli.ExitUnreachable, "Is etcd running there? `etcdctl member list` shows the client URLs."
	case gotNoResponse(err):
		code, next = cli.ExitUnreachable, "Check whether the URL needs http:// or https://, and whether etcd requires "+
			"--etcd-cert and --etcd-key. To wait longer, raise --etcd-timeout."
	}
	if refusal := proxyRefusal.FindStringSubmatch(text); refusal != nil {
		text = "the proxy refuses to connect (status " + refusal[1] + ")"
	}
	fromEtcd := strings.HasPrefix(st.Message(), "etcdserver: ")
	if advice := c.proxyAdvice(); advice != "" && gotNoResponse(err) && !fromEtcd {
		switch {
		case strings.Contains(text, "tls:"): // the proxy has connected, so the other advice still applies
			next = advice + "\n" + next
		case st.Code() == codes.DeadlineExceeded:
			next = advice + " To wait longer, raise --etcd-timeout."
		default:
			next = advice
		}
	}
	explained := fmt.Errorf("etcd at %s: %s", strings.Join(c.cfg.URLs, ", "), text)
	if mayPass(err) {
		explained = unavailableError{explained}
	}
	return &cli.Error{Code: code, Err: explained, Next: next}
}
