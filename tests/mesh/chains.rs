//! Compares the check of an issuer's chain with `openssl verify`, on generated chains.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_identity::{MeshCa, SigningRequest, SpiffeId, TrustDomain, bundle};
use lictor_runtime::{Clock, Rng, SeededRng, SystemClock, SystemRng, shuffle};
use lictor_tests::company::Company;
use lictor_tests::sized;

const DOMAIN: &str = "11111111-2222-4333-8444-555555555555.consul";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// A part of our message, and whether OpenSSL accepts such a chain. The manual has the same list.
const DIFFERENCES: [(&str, bool); 5] = [
    // We install these, with a warning.
    ("rejects the common name of every leaf", false),
    ("has anyExtendedKeyUsage", false),
    ("is signed with SHA-1", true),
    // We reject these.
    ("which is not supported: use RSA or ECDSA", true),
    ("Root\" is no CA", true),
];

/// A name, and the arguments of `openssl genpkey`. The last three are not supported.
const KEYS: [(&str, &str); 9] = [
    ("rsa2048", "RSA -pkeyopt rsa_keygen_bits:2048"),
    ("p256", "EC -pkeyopt ec_paramgen_curve:P-256"),
    ("p384", "EC -pkeyopt ec_paramgen_curve:P-384"),
    ("p521", "EC -pkeyopt ec_paramgen_curve:P-521"),
    ("ed25519", "ED25519"),
    ("secp256k1", "EC -pkeyopt ec_paramgen_curve:secp256k1"),
    ("ed448", "ED448"),
    ("brainpool", "EC -pkeyopt ec_paramgen_curve:brainpoolP384r1"),
    ("rsa1024", "RSA -pkeyopt rsa_keygen_bits:1024"),
];
const COMMON_KEYS: usize = 5;
const NAMES: [&str; 3] = ["Root", "Policy", "Issuing"];
const CA: &str = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,keyCertSign\n";

/// A later line of an extension replaces an earlier one.
const EXTENSIONS: [&str; 22] = [
    "basicConstraints=CA:TRUE,pathlen:0",
    "basicConstraints=CA:TRUE,pathlen:1",
    "basicConstraints=CA:TRUE,pathlen:2",
    "basicConstraints=CA:FALSE",
    "keyUsage=digitalSignature",
    "extendedKeyUsage=serverAuth",
    "extendedKeyUsage=serverAuth,clientAuth",
    "extendedKeyUsage=anyExtendedKeyUsage",
    "nameConstraints=critical,permitted;URI:.consul",
    "nameConstraints=permitted;URI:.example.test",
    "nameConstraints=permitted;URI:consul",
    "nameConstraints=permitted;URI:.example.test,permitted;URI:11111111-2222-4333-8444-555555555555.CONSUL",
    "nameConstraints=excluded;URI:.consul",
    "nameConstraints=permitted;DNS:.example.test",
    "nameConstraints=permitted;DNS:consul,permitted;URI:.consul",
    "nameConstraints=excluded;DNS:.consul",
    "nameConstraints=excluded;DNS:.example.test,permitted;IP:10.0.0.0/255.0.0.0",
    "nameConstraints=DER:30:03:02:01:01",
    "subjectAltName=DNS:ca.example.test",
    "certificatePolicies=critical,1.2.3.4",
    "1.2.3.4=critical,DER:05:00",
    "1.2.3.4=DER:05:00",
];

struct Generator(SeededRng);

impl Generator {
    fn below(&self, limit: usize) -> usize {
        self.0.below(limit as u64) as usize
    }

    fn one_in(&self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Copy>(&self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn digest(&self, key: &str) -> &'static str {
        match key {
            "ed25519" | "ed448" => "",
            _ if self.one_in(12) => self.pick(&["-sha1", "-sha224", "-sha3-256"]),
            "rsa2048" if self.one_in(4) => self.pick(&[
                "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
                "-sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest",
                "-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:20",
            ]),
            _ => self.pick(&["-sha256", "-sha384", "-sha512"]),
        }
    }

    /// A script that writes `trusted`, `untrusted`, and the files `in.*` to install.
    fn script(&self) -> String {
        let mut script = "rm -f in.*; : > untrusted\n".to_owned();
        let mut files = Vec::new();
        let mut issuer: Option<(&str, &str)> = None;
        for name in NAMES.into_iter().take(1 + self.below(NAMES.len())).chain(["mesh"]) {
            let (key, _) = self.pick(if self.one_in(10) { &KEYS } else { &KEYS[..COMMON_KEYS] });
            let request = if name == "mesh" { name.to_owned() } else { format!("{name}-{key}") };
            let signer = match issuer {
                Some((issuer, key)) => format!("-CA {issuer}.crt -CAkey {issuer}-{key}.key {}", self.digest(key)),
                None => format!("-key {request}.key {}", self.digest(key)),
            };

            let extra = if self.one_in(3) { self.pick(&EXTENSIONS) } else { "" };
            let extensions = match issuer {
                None if self.one_in(40) => "keyUsage=keyCertSign".to_owned(),
                _ => format!("{CA}{extra}"),
            };
            let options = if issuer.is_none() && self.one_in(30) { "" } else { "-extfile extensions" };
            let sign = format!("openssl x509 -req -in {request}.csr {signer} {options}");
            let days = if self.one_in(25) { -1 } else { self.pick(&[30, 365, 3650]) };
            script += &format!("echo '{extensions}' > extensions; {sign} -days {days} -out {name}.crt\n");
            files.push(format!("{name}.crt"));

            if issuer.is_some() {
                script += &format!("cat {name}.crt >> untrusted\n");
            } else if self.one_in(8) {
                // The root has been reissued with its key.
                script += &format!("{sign} -days -1 -out expired.crt; cat expired.crt Root.crt > trusted\n");
                files.push("expired.crt".into());
            } else {
                script += "cat Root.crt > trusted\n";
            }
            issuer = Some((name, key));
        }

        // Another root of the same name, beside the right one or in its place.
        if self.one_in(10) {
            files.push("other.crt".into());
        } else if self.one_in(25) {
            files.retain(|file| file != "expired.crt" && file != "Root.crt");
            files.push("other.crt".into());
            script += "cat other.crt > trusted\n";
        }

        shuffle(&mut files, &self.0);
        script + &self.encoding(&files)
    }

    fn encoding(&self, files: &[String]) -> String {
        let all = files.join(" ");
        let pkcs7 = format!("cat {all} > all; openssl crl2pkcs7 -nocrl -certfile all");
        let each = |command: &str| format!("n=0; for f in {all}; do n=$((n+1)); {command} > in.$n; done");
        match self.below(9) {
            0 => format!("{pkcs7} -outform DER -out in.p7b"),
            1 => format!("{pkcs7} -out in.p7b"),
            2 => format!("{pkcs7} | sed s/PKCS7/CERTIFICATE/ > in.p7b"),
            3 => each("openssl x509 -in $f -outform DER"),
            4 => each("grep -v ^- $f"),
            5 => each("openssl x509 -in $f -text"),
            6 => format!("cat {all} | sed 's/$/\\r/' | iconv -t UTF-16 > in.pem"),
            7 => format!("cat {all} {all} > in.pem"),
            _ => format!("cat {all} > in.pem"),
        }
    }
}

/// Writes every key and request, and a leaf of the mesh's key for the chains that we reject.
fn prepare(company: &Company, mesh: &SigningRequest) {
    let mut script = format!("echo '{}' > mesh.csr; echo '{}' > mesh.key\n", mesh.csr_pem, &*mesh.key_pem);
    for name in NAMES {
        for (key, arguments) in KEYS {
            script += &format!(
                "openssl genpkey -quiet -algorithm {arguments} -out {name}-{key}.key
                openssl req -new -key {name}-{key}.key -subj /O=Company/CN={name} -out {name}-{key}.csr\n"
            );
        }
    }

    script += &format!(
        "openssl req -x509 -key Policy-p256.key -subj /O=Company/CN=Root -days 9000 -out other.crt
        openssl req -x509 -key mesh.key -in mesh.csr -out self.crt
        openssl req -x509 -config /dev/null -CA self.crt -CAkey mesh.key -key root.key -out stand-in.crt \
            -subj /CN=web.svc.default.11111111.consul -addext extendedKeyUsage=serverAuth,clientAuth \
            -addext subjectAltName=URI:spiffe://{DOMAIN}/ns/default/dc/dc1/svc/web"
    );
    company.shell("", &script).expect("keys and requests");
}

/// The warnings and a leaf's chain, or the error.
fn install(company: &Company, ca: &MeshCa, key: &str) -> Result<(Vec<String>, String), String> {
    let mut chain = String::new();
    for entry in std::fs::read_dir(company.path()).expect("a directory") {
        let entry = entry.expect("an entry");
        if entry.file_name().to_string_lossy().starts_with("in.") {
            chain += &bundle::to_pem(&std::fs::read(entry.path()).expect("a file")).expect("a readable file");
        }
    }

    let now = SystemClock.now();
    let (next, warnings) = ca.with_issued(&chain, key, DAY, now, &SystemRng).map_err(|error| error.to_string())?;
    let id = SpiffeId::service(next.trust_domain(), "dc1", "web").expect("an identity");
    let request = SigningRequest::create(&id).expect("a request");
    Ok((warnings, next.sign_leaf(&request.csr_pem, &id, DAY, now, &SystemRng).expect("a leaf").chain_pem))
}

/// How the verdicts on the chain of `seed` relate, or an error if their difference is not deliberate.
fn compare(company: &Company, ca: &MeshCa, key: &str, seed: u64) -> Result<&'static str, String> {
    let script = Generator(SeededRng::new(seed)).script();
    company.shell("", &script).expect(&script);
    let ours = install(company, ca, key);

    let files = match &ours {
        Ok((_, chain)) => format!("echo '{chain}' > leaf; cp leaf untrusted"),
        Err(_) => "cp stand-in.crt leaf".to_owned(),
    };
    let verify = "openssl verify -CAfile trusted -untrusted untrusted -purpose";
    let verify = format!("{files}; {{ {verify} sslserver leaf && {verify} sslclient leaf; }} 2>&1 || echo rejected");
    let theirs = company.shell("", &verify).expect("a verdict");
    let is_accepted = !theirs.contains("rejected");

    let message = ours.as_ref().map_or_else(Clone::clone, |(warnings, _)| warnings.join("; "));
    let difference = DIFFERENCES.iter().find(|(part, accepts)| message.contains(part) && *accepts == is_accepted);
    match (ours.is_ok(), is_accepted, difference) {
        (true, true, _) if message.is_empty() => Ok("both accept"),
        (false, false, _) => Ok("both reject"),
        (_, _, Some((part, _))) => Ok(part),
        // OpenSSL 3.0 does not recognize such a root as self-signed. We do not rely on a root's own signature.
        (true, false, _) if script.lines().any(|line| line.contains(" -key Root-") && line.contains("-sha3-")) => {
            Ok("the root has signed itself with SHA-3")
        }
        _ => Err(format!("seed {seed}: we report {message:?}, and OpenSSL {theirs:?}\n{script}\n")),
    }
}

#[test]
fn check_agrees_with_openssl() {
    let domain: TrustDomain = DOMAIN.parse().expect("a trust domain");
    let ca = MeshCa::create(domain, "dc1", SystemClock.now(), &SystemRng).expect("a CA");
    let request = ca.issuer_request(Some(256), SystemClock.now(), &SystemRng).expect("a request");
    let company = Company::new("");
    prepare(&company, &request);

    let mut counts = BTreeMap::<&str, u32>::new();
    let mut disagreements = String::new();
    for seed in 0..sized(60, 1000) {
        match compare(&company, &ca, &request.key_pem, seed) {
            Ok(verdict) => *counts.entry(verdict).or_default() += 1,
            Err(disagreement) => disagreements += &disagreement,
        }
    }

    println!("summary: chains compared with openssl verify: {counts:?}");
    assert!(disagreements.is_empty(), "{disagreements}");
    assert!(counts["both accept"] >= 10 && counts["both reject"] >= 10, "{counts:?}");
}
