//! Regenerates the CRD YAML: `cargo run -p lictor-crds --example write`.

fn main() -> std::io::Result<()> {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for directory in lictor_crds::DIRECTORIES {
        for (name, text) in lictor_crds::files() {
            std::fs::write(root.join(directory).join(name), text)?;
        }
    }
    Ok(())
}
