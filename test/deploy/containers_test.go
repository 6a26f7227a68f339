package deploy

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	goversion "go/version"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/eventually"
)

// stage maps the instructions of a Dockerfile stage to their arguments.
type stage map[string][][]string

var instruction = regexp.MustCompile(`(?m)^(FROM|WORKDIR|COPY|RUN|USER|VOLUME|EXPOSE|STOPSIGNAL|ENTRYPOINT|CMD) (.+)$`)

func readDockerfile(t *testing.T) (build, image stage) {
	t.Helper()
	for _, m := range instruction.FindAllStringSubmatch(readFile(t, "deploy/docker/Dockerfile"), -1) {
		if m[1] == "FROM" {
			build = image
			image = stage{}
		}
		var words []string
		if json.Unmarshal([]byte(m[2]), &words) != nil {
			words = strings.Fields(m[2])
		}
		image[m[1]] = append(image[m[1]], words)
	}
	if build == nil {
		t.Fatal("the Dockerfile must have two stages")
	}
	return build, image
}

// The image contains a static binary, built with a supported Go version, and runs it as a non-root user.
func TestImage(t *testing.T) {
	t.Parallel()
	build, image := readDockerfile(t)
	copied := setOf(slices.Concat(build["COPY"]...)...)
	list := exec.CommandContext(t.Context(), "go", "list", "-deps", "-f", "{{with .Module}}{{if .Main}}{{$.ImportPath}}{{end}}{{end}}", "./cmd/concordat")
	packages, err := list.Output()
	if err != nil || len(packages) == 0 {
		t.Fatalf("%v: %s", err, packages)
	}
	for _, path := range strings.Fields(string(packages)) {
		if source := strings.Split(path, "/")[3]; !copied[source] {
			t.Errorf("the build stage does not copy %s", path)
		}
	}
	version, _, _ := strings.Cut(strings.TrimPrefix(build["FROM"][0][0], "golang:"), "-")
	need := regexp.MustCompile(`(?m)^go (\S+)$`).FindStringSubmatch(readFile(t, "go.mod"))[1]
	if !goversion.IsValid("go"+version) || goversion.Compare("go"+version, "go"+need) < 0 {
		t.Errorf("built with Go %q, but go.mod needs %s", version, need)
	}
	made := fmt.Sprint(build["RUN"])
	program := ""
	entry := image["ENTRYPOINT"][0]
	for _, words := range image["COPY"] {
		source, to := words[len(words)-2], words[len(words)-1]
		if words[0] != "--from=build" || !strings.Contains(made, source) {
			t.Errorf("COPY %v: the build stage does not create it", words)
		}
		if slices.Equal(entry, []string{to}) {
			program = source
		}
	}
	if program == "" || !strings.Contains(made, "-o "+program+" ./cmd/concordat") || !strings.Contains(made, "CGO_ENABLED=0 go build ") || image["FROM"][0][0] != "scratch" {
		t.Errorf("entrypoint %q is not the static binary from the build stage", entry)
	}
	if err := checkCommand(t, image["CMD"][0]); err != nil {
		t.Error(err)
	}
	if user := image["USER"][0][0]; strings.HasPrefix(user, "0") || strings.Trim(user, "0123456789:") != "" {
		t.Errorf("USER is %s, want a numeric non-root id", user)
	}
}

// composeFile is the subset of compose.yaml that the tests use.
type composeFile struct {
	Name     string
	XNode    service `yaml:"x-node"`
	XOnce    service `yaml:"x-once"`
	Configs  map[string]struct{ Content string }
	Services map[string]service
	Volumes  map[string]struct{}
	Secrets  map[string]struct{ File string }
}

type service struct {
	Image, Restart, User string
	Hostname             string
	Build                struct{ Context, Dockerfile string }
	Command, Ports       []string
	Volumes, Profiles    []string
	Secrets, Configs     []struct{ Source, Target string }
	DependsOn            map[string]struct{ Condition string } `yaml:"depends_on"`
	Environment          map[string]string
	ReadOnly             bool     `yaml:"read_only"`
	CapDrop              []string `yaml:"cap_drop"`
	SecurityOpt          []string `yaml:"security_opt"`
	StopGracePeriod      string   `yaml:"stop_grace_period"`
	Ulimits              map[string]int
	Healthcheck          struct {
		Test              []string
		Interval, Timeout string
		Retries           int
	}
}

const composeDir = "deploy/docker"

func readCompose(t *testing.T) *composeFile {
	t.Helper()
	f := &composeFile{}
	decodeStrictly(t, composeDir+"/compose.yaml", f)
	return f
}

func (s *service) isConcordat() bool { return s.Image == "concordat:local" }

// All commands in compose.yaml are valid, and all services, ports and volumes that it refers to exist.
func TestCompose(t *testing.T) {
	t.Parallel()
	f := readCompose(t)
	_, image := readDockerfile(t)
	published := set{}
	mounted := set{}
	builder := ""
	for name, s := range f.Services {
		if s.Build.Context != "" {
			builder = name + builder
			if _, err := os.Stat(filepath.Join(composeDir, s.Build.Context, s.Build.Dockerfile)); err != nil {
				t.Error(err)
			}
		}
	}
	for name, s := range f.Services {
		for other := range s.DependsOn {
			if _, ok := f.Services[other]; !ok {
				t.Errorf("%s depends on unknown service %s", name, other)
			}
		}
		for _, port := range s.Ports {
			parts := strings.Split(port, ":")
			if len(parts) != 3 || parts[0] != "127.0.0.1" || published[parts[1]] {
				t.Errorf("%s: port %s is published twice or not bound to loopback", name, port)
			}
			published[parts[1]] = true
			if s.isConcordat() && !slices.Contains(s.Command, "0.0.0.0:"+parts[2]) {
				t.Errorf("%s: nothing listens on %s", name, port)
			}
		}
		for _, volume := range s.Volumes {
			source, _, _ := strings.Cut(volume, ":")
			if strings.HasPrefix(source, ".") {
				if _, err := os.Stat(filepath.Join(composeDir, source)); err != nil {
					t.Errorf("%s: %v", name, err)
				}
				continue
			}
			if _, ok := f.Volumes[source]; !ok || mounted[source] {
				t.Errorf("%s: volume %s is undeclared or shared", name, source)
			}
			mounted[source] = true
		}
		if !s.isConcordat() {
			if _, tag, ok := strings.Cut(s.Image, ":"); !ok || tag == "latest" || s.Build.Context != "" {
				t.Errorf("%s: image %q has no version", name, s.Image)
			}
			continue
		}
		if err := checkCommand(t, s.Command); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		supervised := s.Restart == "always" && s.StopGracePeriod == "15s"
		byHand := s.Restart == "no" && len(s.Profiles) > 0
		if once := s.Command[0] != "server"; s.User != image["USER"][0][0] || !s.ReadOnly || once && !byHand || !once && !supervised {
			t.Errorf("%s: %+v", name, s)
		}
		if _, waits := s.DependsOn[builder]; supervised && name != builder && !waits { // one service builds the image
			t.Errorf("%s may start before there is an image", name)
		}
		for _, word := range s.Command {
			if port, ok := strings.CutPrefix(word, "0.0.0.0:"); ok && !slices.Contains(image["EXPOSE"][0], port) {
				t.Errorf("%s listens on %s, which the image does not expose", name, port)
			}
		}
		if check := s.Healthcheck.Test; len(check) > 0 && (check[0] != "CMD" || check[1] != image["ENTRYPOINT"][0][0]) {
			t.Errorf("%s: healthcheck %q", name, check)
		}
	}
	if len(mounted) != len(f.Volumes) {
		t.Errorf("the services use %s of the volumes %v", mounted, f.Volumes)
	}
}

// The Compose commands start a cluster that commits, passes its health checks and serves metrics at the targets
// in prometheus.yml.
func TestComposeRunsACluster(t *testing.T) {
	t.Parallel()
	f := readCompose(t)
	h := newHosts(t)
	data := t.TempDir()
	names := slices.Sorted(maps.Keys(f.Services))
	localize := func(name string, words ...string) []string {
		return h.localize(name, data, []string{"n1", "n2", "n3"}, words)
	}
	dir := setUp(t, readFile(t, composeDir+"/compose.yaml"))
	env := map[string][]string{}
	servers := startDatabases(t)
	var nodes []string
	for _, name := range names {
		s := f.Services[name]
		for _, secret := range s.Secrets {
			source := filepath.Join(dir, f.Secrets[secret.Source].File)
			if info, err := os.Stat(source); err != nil || info.Mode()&0o004 == 0 {
				t.Errorf("the user of %s cannot read %s: %v", name, source, err)
			}
			writeFile(t, localize(name, "/run/secrets/"+secret.Target)[0], readFile(t, source))
		}
		for variable, value := range s.Environment {
			env[name] = append(env[name], variable+"="+servers.Replace(localize(name, value)[0]))
		}
		if !s.isConcordat() || len(s.Profiles) > 0 {
			continue
		}
		for _, volume := range s.Volumes {
			if parts := strings.Split(volume, ":"); strings.HasPrefix(volume, ".") {
				text := localize(name, readFile(t, filepath.Join(composeDir, parts[0])))[0]
				writeFile(t, localize(name, parts[1])[0], servers.Replace(text))
			}
		}
		nodes = append(nodes, name)
		run(t, name, localize(name, s.Command...), env[name])
	}
	checkHealth := func(name string) ([]byte, error) {
		cmd := exec.CommandContext(t.Context(), cluster.Program("concordat"), localize(name, f.Services[name].Healthcheck.Test[2:]...)...)
		cmd.Env = env[name]
		return cmd.CombinedOutput()
	}
	eventually.True(t, "a node is unhealthy while it waits", func() bool {
		out, err := checkHealth(nodes[0])
		return err != nil && strings.Contains(string(out), "concordat cluster bootstrap")
	})
	for _, m := range regexp.MustCompile(`docker compose run --rm (\S+)`).FindAllStringSubmatch(readFile(t, composeDir+"/compose.yaml"), -1) {
		shell(t, dir, "concordat "+strings.Join(localize(m[1], f.Services[m[1]].Command...), " "), env[m[1]]...)
	}
	servers.expectCommit(t, dir, h.ip(nodes[0]))
	for _, name := range nodes {
		eventually.True(t, name+" is healthy", func() bool { _, err := checkHealth(name); return err == nil })
	}
	targets := 0
	for _, job := range readPrometheus(t).Scrape {
		files := localize("prometheus", job.TLS["ca_file"], job.TLS["cert_file"], job.TLS["key_file"])
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM([]byte(readFile(t, files[0])))
		certificate, err := tls.LoadX509KeyPair(files[1], files[2])
		must(t, err)
		for _, static := range job.Static {
			for _, address := range static.Targets {
				targets++
				host, _, _ := strings.Cut(address, ":")
				config := &tls.Config{ServerName: host, RootCAs: roots, Certificates: []tls.Certificate{certificate}}
				found, err := scrape(job.Scheme+"://"+localize("prometheus", address)[0], config)
				for _, want := range []string{"concordat_leader", "concordat_participant_prepared", "concordat_database_up"} {
					if err != nil || found[want] == nil {
						t.Errorf("%s of job %s does not export %q: %v", address, job.Job, want, err)
					}
				}
			}
		}
	}
	if targets != len(nodes) {
		t.Errorf("%d targets for %v", targets, nodes)
	}
}
