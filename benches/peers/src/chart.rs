//! Draws the ratios of the summary as bars on a logarithmic scale.

use std::fmt::Write as _;

const ROW: usize = 40;
/// The place of a ratio of one, and the pixels for a factor of ten.
const AXIS: f64 = 530.0;
const DECADE: f64 = 55.0;

pub struct Bar {
    pub caption: &'static str,
    pub peer: String,
    /// Above one if phalanx is better.
    pub ratio: f64,
    pub label: String,
}

pub fn svg(bars: &[Bar]) -> String {
    let height = ROW * (bars.len() + 1);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {height}" font-family="sans-serif" font-size="14">
<rect width="800" height="{height}" fill="#fff"/>
<text x="10" y="22" font-weight="bold">phalanx beside the best peer of each row (logarithmic scale)</text>
<path d="M{AXIS} 34V{height}" stroke="#555"/>
"##
    );
    for (
        place,
        Bar {
            caption,
            peer,
            ratio,
            label,
        },
    ) in bars.iter().enumerate()
    {
        let length = (ratio.log10() * DECADE).clamp(-2.0 * DECADE, 3.0 * DECADE);
        let colour = if length < 0.0 { "#d55e00" } else { "#0072b2" };
        let _ = writeln!(
            svg,
            r##"<g transform="translate(0 {top})"><text x="10" y="14">{caption}</text>
<text x="10" y="30" font-size="12" fill="#555">beside {peer}</text>
<rect x="{left:.0}" y="6" width="{width:.0}" height="20" fill="{colour}"/><text x="{end:.0}" y="21">{label}</text></g>"##,
            top = ROW * (place + 1),
            left = AXIS + length.min(0.0),
            width = length.abs(),
            end = AXIS + length.max(0.0) + 6.0,
        );
    }
    svg + "</svg>\n"
}
