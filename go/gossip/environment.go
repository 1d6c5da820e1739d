package gossip

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"unicode"
)

// The syntax follows gossip_grpc/common/parsing.py. The tests of both languages read testdata/environment.json.

var urlPartsPattern = regexp.MustCompile(`(?i)^(http|grpc|tcp)://|/$`)

// readEnvironment returns the settings of Connect. GOSSIP_ADDRESS applies if no addresses are given.
func readEnvironment(addresses []string) (Config, *credentialSource, error) {
	if len(addresses) == 0 {
		addresses = splitAddresses(cmp.Or(readVariable("ADDRESS"), "127.0.0.1:"+defaultPort))
	}
	config := Config{Addresses: addresses, Zone: readVariable("ZONE"), Token: readVariable("TOKEN")}
	files := &credentialSource{
		caFile:    readVariable("TLS_CA"),
		certFile:  readVariable("TLS_CERT"),
		keyFile:   readVariable("TLS_KEY"),
		tokenFile: readVariable("TOKEN_FILE"),
	}
	if config.Token != "" && files.tokenFile != "" { // the other order would change the rights of existing programs
		slog.Warn("gossip: using GOSSIP_TOKEN, although Python clients would use GOSSIP_TOKEN_FILE; set only one of them")
		files.tokenFile = ""
	}
	isPipelined, pipeliningErr := readSwitch("PIPELINING", true)
	isInsecure, insecureErr := readSwitch("INSECURE", false)
	config.DisablePipelining, config.Insecure = !isPipelined, isInsecure
	err := errors.Join(pipeliningErr, insecureErr)
	if err != nil {
		return config, nil, err
	}
	if files.caFile != "" || files.certFile != "" {
		config.TLS, err = files.loadTLS()
	} else if readVariable("CLUSTER_KEY_FILE") != "" {
		err = errors.New("gossip: this client cannot use GOSSIP_CLUSTER_KEY_FILE; set GOSSIP_TLS_CA, and either GOSSIP_TOKEN or GOSSIP_TLS_CERT and GOSSIP_TLS_KEY")
	}
	return config, files, err
}

func readSwitch(name string, unset bool) (bool, error) {
	switch value := readVariable(name); strings.ToLower(value) {
	case "":
		return unset, nil
	case "on", "true", "yes", "y", "1":
		return true, nil
	case "off", "false", "no", "n", "0":
		return false, nil
	default:
		return false, fmt.Errorf("gossip: GOSSIP_%s is %q; set it to on or off", name, value)
	}
}

// readVariable returns the value of GOSSIP_<name>.
func readVariable(name string) string { return unquote(os.Getenv("GOSSIP_" + name)) }

// unquote strips surrounding spaces and quotes. `docker run --env-file` passes on the quotes in its file.
func unquote(text string) string {
	text = strings.TrimSpace(text)
	for opening, closing := range map[string]string{`"`: `"`, "'": "'", "“": "”"} {
		inner, isOpened := strings.CutPrefix(text, opening)
		inner, isClosed := strings.CutSuffix(inner, closing)
		if isOpened && isClosed && !strings.Contains(inner, opening) {
			return strings.TrimSpace(inner)
		}
	}
	return text
}

// splitAddresses splits a list, and strips the URL scheme and trailing slash that are often pasted with an address.
// A scheme that means TLS stays.
func splitAddresses(list string) []string {
	var addresses []string
	for _, item := range strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) }) {
		if item = unquote(item); strings.HasPrefix(strings.ToLower(item), "unix:") {
			addresses = append(addresses, "unix:"+item[len("unix:"):])
		} else if item != "" {
			addresses = append(addresses, urlPartsPattern.ReplaceAllString(item, ""))
		}
	}
	return addresses
}
