package programs

import (
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/shardd/shardd/e2e/harness"
	"github.com/shardd/shardd/internal/test/testutil"
)

const vaultConfig = `
storage "etcd" {
  address    = "%s"
  ha_enabled = "true"
}
listener "tcp" {
  address         = "%[2]s"
  cluster_address = "%[3]s"
  tls_disable     = true
}
api_addr      = "http://%[2]s"
cluster_addr  = "https://%[3]s"
disable_mlock = true
`

type vaultServer struct {
	*daemon
	url string
	cli tool
}

func startVault(t *testing.T, c *harness.Cluster, name string) *vaultServer {
	t.Helper()
	addrs := harness.FreePorts(t, 2)
	// Vault gets one address only, and has to learn the others from the member list.
	config := fmt.Sprintf(vaultConfig, "http://"+c.EtcdAddrs()[0], addrs[0], addrs[1])
	path := writeFile(t, filepath.Join(c.Dir, name+".hcl"), config)
	v := &vaultServer{daemon: startDaemon(t, c, name, exec.Command("vault", "server", "-config", path)), url: "http://" + addrs[0]}
	v.cli = tool{t, "env", []string{"VAULT_ADDR=" + v.url, "vault"}, etcdTransient}
	until(t, name+" answers", func() error {
		v.mustRun()
		_, err := harness.Fetch(t.Context(), v.url+"/v1/sys/seal-status")
		return err
	})
	return v
}

// call sends a request to Vault's HTTP API. It repeats the request if the storage has failed with an error that a fault explains.
func (v *vaultServer) call(token, method, path, body string) (text string) {
	v.t.Helper()
	until(v.t, method+" "+path, func() error {
		req, err := http.NewRequestWithContext(v.t.Context(), method, v.url+"/v1/"+path, strings.NewReader(body))
		testutil.Must(v.t, err)
		req.Header.Set("X-Vault-Token", token)
		resp, err := http.DefaultClient.Do(req)
		testutil.Must(v.t, err)
		defer resp.Body.Close()
		b, err := io.ReadAll(resp.Body)
		testutil.Must(v.t, err)
		if text = string(b); resp.StatusCode < 300 {
			return nil
		}
		if err = fmt.Errorf("%s %s: %s: %s", method, path, resp.Status, text); !etcdTransient.MatchString(text) {
			v.t.Fatal(err)
		}
		v.t.Logf("repeating %v", err)
		return err
	})
	return text
}

// awaitRole waits until the server is the active one, or a standby.
func (v *vaultServer) awaitRole(active bool) {
	v.t.Helper()
	query := "?standbycode=200&activecode=500"
	if active {
		query = ""
	}
	until(v.t, fmt.Sprintf("%s is active: %t", v.Name, active), func() error {
		v.mustRun()
		_, err := harness.Fetch(v.t.Context(), v.url+"/v1/sys/health"+query)
		return err
	})
}

// terms returns how often the server has become the active one.
func (v *vaultServer) terms() int {
	return strings.Count(strings.Join(v.lines(), "\n"), "acquired lock, enabling active operation")
}

func TestVaultStoresSecretsAndFailsOver(t *testing.T) {
	need(t, "vault")
	// Vault and its libraries must not look for updates, a cloud's metadata service or the user's files.
	t.Setenv("CHECKPOINT_DISABLE", "1")
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
	t.Setenv("DBUS_SESSION_BUS_ADDRESS", "disabled:")
	c := startKeyspace(t, "vault")
	t.Setenv("HOME", c.Dir)

	first, second := startVault(t, c, "vault1"), startVault(t, c, "vault2")
	t.Log(regexp.MustCompile(`^Vault v[0-9.]+`).FindString(first.cli.run("version")))
	keys := decode[struct {
		Unseal []string `json:"unseal_keys_b64"`
		Root   string   `json:"root_token"`
	}](t, first.cli.run("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json"))
	t.Setenv("VAULT_TOKEN", keys.Root)
	first.cli.run("operator", "unseal", keys.Unseal[0])
	first.awaitRole(true)
	first.cli.run("secrets", "enable", "-path=secret", "kv")

	churn := c.StartChurn(c.DB(), "vault", calm)
	second.cli.run("operator", "unseal", keys.Unseal[0])
	second.awaitRole(false)
	n := 0
	write := func(v *vaultServer) {
		n++
		v.call(keys.Root, http.MethodPut, fmt.Sprint("secret/", n), fmt.Sprintf(`{"n": %d}`, n))
		time.Sleep(pace)
	}
	churn.During(func() { write(first) })
	if first.terms() != 1 || second.terms() != 0 {
		t.Fatalf("the lock did not stay with the first server: it took it %d times, the second %d", first.terms(), second.terms())
	}

	// The standby can take over only when the lease of the killed server has expired. As in etcd, a new sequencer restarts the
	// lease's 15 seconds, so the faults must be further apart than that.
	finish(t, c, churn, "vault")
	first.Kill()
	churn = c.StartChurn(c.DB(), "vault", 5*calm)
	second.awaitRole(true)
	for churn.Rounds() == 0 {
		write(second)
	}

	// The second server has never read the first one's secrets, so they come from the keyspace and not from a cache.
	for i := 1; i <= n; i++ {
		text := second.call(keys.Root, http.MethodGet, fmt.Sprint("secret/", i), "")
		if got := decode[struct{ Data struct{ N int } }](t, text); got.Data.N != i {
			t.Fatalf("secret %d is %s", i, text)
		}
	}
	second.cli.expect("1", "kv", "get", "-field=n", "secret/1")
	if listed := decode[[]string](t, second.cli.run("kv", "list", "-format=json", "secret")); len(listed) != n {
		t.Errorf("Vault lists %d secrets, want %d", len(listed), n)
	}
	t.Logf("%d secrets", n)
	finish(t, c, churn, "vault")
}
