//! Linear regression with a confidence interval for the slope.

/// The number of standard errors that cover 95% of a normal distribution.
const Z_95: f64 = 1.96;

/// A least-squares line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line {
    pub(crate) slope: f64,
    /// The half-width of the slope's 95% confidence interval, assuming independent errors.
    pub(crate) error: f64,
}

impl Line {
    /// Fits a line to `points`, of which there must be at least three.
    pub(crate) fn fit(points: &[(f64, f64)]) -> Self {
        let count = points.len() as f64;
        let mean = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>() / count;
        let (mean_x, mean_y) = (mean(|point| point.0), mean(|point| point.1));
        let spread: f64 = points.iter().map(|(x, _)| (x - mean_x).powi(2)).sum();
        let product: f64 = points.iter().map(|(x, y)| (x - mean_x) * (y - mean_y)).sum();
        let slope = product / spread;
        let squared_residual = |(x, y): &(f64, f64)| (y - mean_y - slope * (x - mean_x)).powi(2);
        let residuals: f64 = points.iter().map(squared_residual).sum();
        Self { slope, error: Z_95 * (residuals / (count - 2.0) / spread).sqrt() }
    }
}
