package deploy

import (
	"debug/buildinfo"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/concordat-tx/concordat/test/support/cluster"
	"github.com/concordat-tx/concordat/test/support/skip"
	"github.com/concordat-tx/concordat/test/support/testgroup"
)

var release = flag.String("release", "", "the absolute path of the directory that 'make release' has filled")

// releaseVersion returns the version that the files of the release must have.
func releaseVersion(t *testing.T) string {
	if *release == "" {
		t.Skip("run 'make soak PARTS=release'")
	}
	t.Parallel()
	out, err := exec.CommandContext(t.Context(), ".ci/version").Output()
	must(t, err)
	version := strings.TrimSpace(string(out))
	if strings.Contains(version, "-dev.") {
		t.Fatal("these tests need a tagged commit: run 'make soak PARTS=release'")
	}
	return version
}

// A release has these files and their checksums. Each package has its code and the one version.
func TestReleaseFiles(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)
	expand := strings.NewReplacer("VERSION", version, "PEP440", strings.NewReplacer("-rc.", "rc").Replace(version),
		"DEBIAN", strings.Replace(version, "-", "~", 1)).Replace
	checks := map[string]string{ // a command for the file $f
		"concordat_VERSION_amd64.deb":          `test "$(dpkg-deb -W --showformat '${Version} ${Architecture}' $f)" = "DEBIAN amd64"`,
		"concordat_VERSION_arm64.deb":          `test "$(dpkg-deb -W --showformat '${Version} ${Architecture}' $f)" = "DEBIAN arm64"`,
		"concordat_tx-PEP440-py3-none-any.whl": `PYTHONPATH=$f python3 -S -c 'import concordat, importlib.metadata as m; assert m.version("concordat-tx") == "PEP440"'`,
		"concordat_tx-PEP440.tar.gz":           `tar -tzf $f concordat_tx-PEP440/src/concordat/__init__.py`,
		"concordat-VERSION.tgz":                `tar -xzf $f && node -e 'require("./package/dist"); assert.equal(require("./package/package.json").version, "VERSION")'`,
		"concordat-chart-VERSION.tgz":          `tar -xzOf $f concordat/Chart.yaml | grep -x "version: VERSION"`,
		"concordat-go-VERSION.tar.gz":          `tar -tzf $f concordat-go/go.mod`,
		"concordat-maven-VERSION.zip":          `jar -xf $f && javap -cp io/*/*/*/VERSION/concordat-core-VERSION.jar io.github.concordattx.Concordat`,
		"maven-signing-key.asc":                `grep 'BEGIN PGP PUBLIC KEY' $f`,
		"concordat-image-VERSION.tar":          `tar -tf $f oci-layout`,
		"concordat-site-VERSION.tar.gz":        `tar -tzf $f site/index.html`,
	}
	platforms := []string{"linux_amd64", "linux_arm64", "darwin_arm64"}
	for _, platform := range platforms {
		checks["concordat_VERSION_"+platform+".tar.gz"] = `tar -xzf $f && ls $(basename $f .tar.gz)/{LICENSE,CHANGELOG.md,systemd/concordat-server@.service}`
	}
	dir := t.TempDir()
	sums := readFile(t, filepath.Join(*release, "checksums.txt"))
	for name, check := range checks {
		shell(t, dir, expand(fmt.Sprintf("f=%s/%s; %s", *release, name, check)))
		if !strings.Contains(sums, "  "+expand(name)+"\n") {
			t.Errorf("%s has no checksum", expand(name))
		}
	}
	shell(t, *release, fmt.Sprintf("sha256sum --check --strict checksums.txt && test $(ls | wc -l) = %d", len(checks)+1))

	for _, platform := range platforms {
		program := filepath.Join(dir, "concordat_"+version+"_"+platform, "concordat")
		info, err := buildinfo.ReadFile(program)
		must(t, err)
		goos, goarch, _ := strings.Cut(platform, "_")
		if !strings.Contains(info.String(), "GOOS="+goos) || !strings.Contains(info.String(), "GOARCH="+goarch) {
			t.Errorf("the program for %s was built with %v", platform, info.Settings)
		}
		if !strings.Contains(info.String(), "vcs.revision=") {
			t.Errorf("the program for %s does not know its commit", platform)
		}
		licenses := readFile(t, filepath.Join(filepath.Dir(program), "THIRD_PARTY_LICENSES"))
		for _, module := range info.Deps {
			if !strings.Contains(licenses, " "+module.Path+"@"+module.Version+"/") {
				t.Errorf("the archive for %s lacks the license of %s", platform, module.Path)
			}
		}
		if goos == runtime.GOOS && goarch == runtime.GOARCH {
			shell(t, dir, program+" version | grep -F 'concordat v"+version+" '")
		}
	}
}

// Each package has its licenses, and its page has no link to a file that is not in it.
func TestReleaseDocuments(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)

	for _, c := range []struct{ files, unpack, licenses, page string }{
		{"*_linux_amd64.tar.gz", "tar -xf $f", "*/LICENSE */THIRD_PARTY_LICENSES", "*/CHANGELOG.md"},
		{"*_amd64.deb", "dpkg-deb -x $f .", "usr/share/doc/*/{copyright,THIRD_PARTY_LICENSES}", "usr/share/doc/*/CHANGELOG.md"},
		{"*.whl", "jar -xf $f", "*.dist-info/licenses/LICENSE", "*.dist-info/METADATA"},
		{"concordat-[0-9]*.tgz", "tar -xf $f", "package/LICENSE", "package/README.md"},
		{"concordat-chart-*.tgz", "tar -xf $f", "concordat/LICENSE", ""},
		{"concordat-go-*.tar.gz", "tar -xf $f", "*/LICENSE", "*/README.md"},
		{"concordat-maven-*.zip", "jar -xf $f; jar -xf io/*/*/*/*/*-core-" + version + ".jar", "META-INF/LICENSE", ""},
		{"concordat-maven-*.zip", "jar -xf $f; jar -xf io/*/*/*/*/*-starter-" + version + ".jar", "META-INF/LICENSE", ""},
	} {
		dir := t.TempDir()
		shell(t, dir, fmt.Sprintf("f=$(ls %s/%s); %s; ls %s", *release, c.files, c.unpack, c.licenses))
		if c.page == "" {
			continue
		}

		for _, link := range markdownLink.FindAllStringSubmatch(shell(t, dir, "cat "+c.page), -1) {
			if target := link[1]; !strings.HasPrefix(target, "https://") && !strings.HasPrefix(target, "#") {
				t.Errorf("%s of %s links to %s", c.page, c.files, target)
			}
		}
	}
}

var markdownLink = regexp.MustCompile(`\]\(([^ )]+)\)`)

// The commands of docs/operate/deploy.md install the package and commit a transaction. An upgrade leaves the processes
// running, a purge stops them, and the data survives both.
func TestReleaseInstalls(t *testing.T) {
	testgroup.Release(t)
	version := releaseVersion(t)
	skip.IfMissing(t, skip.NeedsRoot("install the package"))

	var documented, start, hello string
	for _, block := range blocks(t, "deploy.md", "package") {
		switch {
		case strings.Contains(block, "@n1"): // one machine plays all
			block += strings.ReplaceAll(block, "n1", "n2") + strings.ReplaceAll(block, "n1", "n3")
			start = block
		case strings.Contains(block, "cluster bootstrap"):
			// An endpoint is listed slightly before its agent serves the database.
			block += "endpoints 6\nuntil concordat doctor; do sleep 0.2; done\n" + blocks(t, "deploy.md", "package: repeat")[0]
		case strings.Contains(block, "hello.py"):
			hello = block[strings.Index(block, "CONCORDAT_HTTP_NODES"):]
		}
		documented += block
	}

	script := `
		endpoints() { until test "$(concordat participants list | grep -oE ':7[03]01(,|  )' | wc -l)" = $1; do sleep 0.2; done; }
		running() { grep -lx concordat /proc/[0-9]*/comm 2>/dev/null | wc -l; }
		add() { dpkg --install concordat_*_$(dpkg --print-architecture).deb; }
		` + documented + `
		concordat version | grep -F 'concordat v` + version + ` '
		test "$(command -v concordat) $(stat -c '%a %U %G' /etc/concordat)" = "/usr/bin/concordat 750 root concordat"
		if command -v systemd-analyze; then
			warnings=$(systemd-analyze verify concordat-server@n1.service concordat-agent-{postgres,mysql,kv,http}@seats.service 2>&1)
			if grep concordat <<<"$warnings"; then exit 1; fi
		fi
		add
		test $(running) = 3
		cmp {credentials,/etc/concordat}/databases.yaml

		echo mistake >/etc/concordat/databases.yaml
		if systemctl reload concordat-server@n1; then exit 1; fi
		: >/etc/concordat/databases.yaml
		systemctl reload concordat-server@n1
		endpoints 4
		` + strings.Join(blocks(t, "deploy.md", "package: separate"), "") + `
		endpoints 5

		dpkg --purge concordat
		test $(running) = 0
		test ! -e /usr/bin/concordat
		add
		` + start + "endpoints 6\n" + hello + `
		until test $(concordat tx list | grep COMMITTED | cut -d' ' -f1 | sort -u | wc -l) = 2; do sleep 0.2; done

		{ tar -c credentials | base64 --wrap 0; echo; } >&3
		cat`
	servers, network := startDatabases(t), cluster.Network(t)
	script = strings.ReplaceAll(servers.Replace(script), "10.0.0.", network)

	cmd := exec.CommandContext(cluster.Within(t, 5*cluster.Patience), "unshare", "--mount", "--pid", "--kill-child",
		"test/deploy/testdata/machine.sh", t.TempDir(), *release, script)
	cmd.Stdout = t.Output()
	cmd.Stderr = cmd.Stdout

	// The script ends by sending the operator's credentials, and keeps the nodes running until its input is closed.
	unpack := exec.CommandContext(t.Context(), "sh", "-c", "head -n 1 | base64 --decode | tar -x")
	unpack.Dir = t.TempDir()
	received, sent, err := os.Pipe()
	must(t, err)
	defer received.Close()
	unpack.Stdin, cmd.ExtraFiles = received, []*os.File{sent}
	input, err := cmd.StdinPipe()
	must(t, err)
	must(t, cmd.Start())
	defer func() { must(t, errors.Join(input.Close(), cmd.Wait())) }()

	must(t, sent.Close())
	must(t, unpack.Run())
	servers.expectCommit(t, unpack.Dir, network+"1")
}

// The version follows from the libraries and the history. Each disagreement is an error that names the place.
func TestVersion(t *testing.T) {
	t.Parallel()
	must(t, exec.CommandContext(t.Context(), ".ci/version").Run()) // the libraries of this tree agree
	files := map[string]string{
		"sdk/python/pyproject.toml": `fallback-version = "1.2.3"`, "sdk/typescript/package.json": `"version": "1.2.3"`,
		"sdk/java/pom.xml": "<version>1.2.3</version>", "sdk/java/core/pom.xml": "<version>1.2.3</version>",
		"sdk/typescript/src/support/globals.ts": `VERSION = "1.2.3"`, "deploy/helm/Chart.yaml": "version: 1.2.3",
		".git_archival.txt": "describe-name: v1.2.3-1-g",
	}
	const commit = "git -c user.name=test -c user.email= commit -qam test --allow-empty"
	type trial struct{ outdated, then, want string } // want is a pattern, which ends in $ unless it is for an error
	trials := []trial{
		{"", "true", `^1.2.4-dev.1.g[0-9a-f]{9}$`},
		{"", commit, `^1.2.4-dev.2.g[0-9a-f]{9}$`},
		{"", commit + " && git tag v1.2.3 && " + commit, `^1.2.4-dev.1.g[0-9a-f]{9}$`},
		{"", "git tag v1.2.3 && touch new", `^1.2.4-dev.0.g[0-9a-f]{9}$`},
		{"", "mkdir export && git archive HEAD | tar -xC export && cd export", `^1.2.4-dev.1.g[0-9a-f]{9}$`},
		{"", "rm -rf .git", `^1.2.4-dev.1.gunknown$`},
		{"", "git tag v1.2.3 && git tag sdk/go/v1.2.3", `^1.2.3$`},
		{"", "sed -i s/1.2.3/1.2.3-rc.1/ $(git ls-files) && " + commit + " && git tag v1.2.3-rc.1", `^1.2.3-rc.1$`},
		{"", "echo not published yet >>deploy/helm/Chart.yaml && " + commit + " && git tag v1.2.3", "call Concordat unpublished: deploy/helm/Chart.yaml"},
		{"", "git tag v1.2.4", "has the tag v1.2.4"},
	}
	for name := range files {
		trials = append(trials, trial{name, "true", name})
	}
	for _, c := range trials {
		dir := t.TempDir()
		for name, text := range files {
			if name == c.outdated {
				text = strings.ReplaceAll(text, "1.2.3", "1.2.2")
			}
			writeFile(t, filepath.Join(dir, name), text+"\n")
		}
		for _, name := range []string{".ci/version", ".gitattributes"} {
			writeFile(t, filepath.Join(dir, name), readFile(t, name))
		}

		cmd := exec.CommandContext(t.Context(), "sh", "-c", "git init -q && git add . && "+commit+" && "+c.then+" && bash .ci/version")
		cmd.Dir = dir
		cmd.Env = slices.Concat(os.Environ(), []string{"GIT_CONFIG_GLOBAL=" + os.DevNull})
		out, err := cmd.CombinedOutput()
		if !regexp.MustCompile(c.want).MatchString(strings.TrimSpace(string(out))) || (err == nil) != strings.HasSuffix(c.want, "$") {
			t.Errorf("%+v: %v: %s", c, err, out)
		}
	}
}
