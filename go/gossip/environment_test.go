package gossip

import (
	"encoding/json"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestVariablesAreReadAsInPython(t *testing.T) {
	var cases []struct {
		Name, Value string
		Read        []string
	}
	if table, err := os.ReadFile("testdata/environment.json"); err != nil || json.Unmarshal(table, &cases) != nil {
		t.Fatal("the table is unreadable", err)
	}
	for _, c := range cases {
		t.Run(c.Name, func(t *testing.T) {
			t.Setenv("GOSSIP_"+c.Name, c.Value)
			config, _, err := readEnvironment(nil)
			read := map[string][]string{"ADDRESS": config.Addresses, "ZONE": {config.Zone}, "TOKEN": {config.Token}}[c.Name]
			if err != nil || !slices.Equal(read, c.Read) {
				t.Errorf("%q is read as %q, with the error %v", c.Value, read, err)
			}
		})
	}
}

func TestFileVariablesLoseTheirQuotesAndACertificateEnablesTLS(t *testing.T) {
	for name, value := range map[string]string{"TLS_CA": "", "TLS_CERT": "c", "TLS_KEY": "k", "TLS_NAME": "n", "TOKEN": "", "TOKEN_FILE": "t"} {
		t.Setenv("GOSSIP_"+name, `"`+value+`"`)
	}
	config, files, err := readEnvironment(nil)
	if err != nil {
		t.Fatal(err)
	}
	if read := files.caFile + files.certFile + files.keyFile + files.tokenFile + config.TLS.ServerName; read != "cktn" {
		t.Errorf("the variables are read as %q", read)
	}
}

func TestATokenFileThatIsIgnoredIsLogged(t *testing.T) {
	t.Setenv("GOSSIP_TOKEN", "secret")
	t.Setenv("GOSSIP_TOKEN_FILE", "t")
	var log strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	config, files, _ := readEnvironment(nil)
	if config.Token != "secret" || files.tokenFile != "" || !strings.Contains(log.String(), "GOSSIP_TOKEN_FILE") {
		t.Errorf("the token is %q, its file %q, and the log %q", config.Token, files.tokenFile, log.String())
	}
}
